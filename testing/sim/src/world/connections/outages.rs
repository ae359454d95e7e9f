//! Events that affect all of a server's connections.

use std::task::Wake;

use crate::{
    cluster::Server,
    trace::trace,
    world::{World, label},
};

impl World {
    /// Tells the connections of a server that its outage has begun, changed or ended.
    pub(in crate::world) fn report_outage(&mut self, server: Server) {
        let (now, outage) =
            (self.connections.instant(self.now), self.nodes[server].running().replica.outage());
        trace!(self, "n{} has the outage {outage:?}", label(server));
        if outage.is_some() {
            self.counts.add("servers out of service", 1);
        }
        for connection in self.connections.open.values_mut().filter(|open| open.server == server) {
            connection.machine.on_outage(outage, &mut connection.host, now);
            connection.woken.wake_by_ref();
        }
    }

    /// Tells the connections of a server that it's stopping.
    pub(in crate::world) fn stop_connections(&mut self, server: Server) {
        let now = self.connections.instant(self.now);
        for connection in self.connections.open.values_mut().filter(|open| open.server == server) {
            connection.machine.on_stop(&mut connection.host, now);
            connection.woken.wake_by_ref();
        }
    }

    /// Breaks the connections of a server. The job of a pop in flight may be lost.
    pub(in crate::world) fn break_connections(&mut self, server: Server) {
        let broken: Vec<_> = self.connections.open.extract_if(.., |_, open| open.server == server).collect();
        for (id, connection) in broken {
            if connection.pop.is_some() {
                self.applications.on_lost_pop();
            }
            self.on_ended(id, connection.peer);
        }
    }
}
