//! Drives the proxy's shared pipelines.

use std::time::Duration;

use bytes::Bytes;
use pontoon_proxy::{LinkEnd, PipelineLimits, Sharing};

use super::{Event, Owner, Phase, Proxy, ProxyEvent, World, earlier};
use crate::trace::trace;

impl World {
    /// Draws thresholds that the few clients of a run can reach.
    pub fn draw_pipeline_limits(&mut self) -> PipelineLimits {
        let [pause, own_request_interval] =
            [(); 2].map(|()| Duration::from_millis(*self.rng.pick(&[30, 200, 1_000, 5_000])));
        let [readers_min, writers_min] = [(); 2].map(|()| *self.rng.pick(&[0, 0, 0, 1, 2]));
        let limits = PipelineLimits {
            readers_min,
            writers_min,
            pause,
            writer_pause: Duration::from_millis(*self.rng.pick(&[0, 0, 100, 60_000])),
            own_request_interval,
            pipelines_max: *self.rng.pick(&[1, 4, 16, 16]),
        };
        trace!(self, "the proxy has {limits:?}");
        limits
    }

    /// The number of reads that the current proxy's pipelines have answered.
    pub fn shared_reads(&mut self) -> u64 {
        self.proxy().router.counts().pipelined_reads
    }

    /// The number of writes that the current proxy's pipelines have answered.
    pub fn shared_writes(&mut self) -> u64 {
        self.proxy().router.counts().pipelined_writes
    }

    /// Reads a client's input, and returns whether the client is now waiting for a shared request.
    /// Otherwise its own relay is in charge.
    pub(super) fn serve_shared_request(&mut self, application: usize) -> bool {
        let now = Duration::from_micros(self.now);
        let Proxy { relays, sockets, pipelines, router, phase, .. } = self.proxy();
        let (Some((relay, _)), Some(socket)) = (relays.get_mut(&application), sockets.get_mut(&application))
        else {
            return false;
        };
        let has_ended = socket.read(relay, now);
        let Some(handle) = socket.handle else { return false };
        if has_ended
            || socket.is_ready(relay)
            || !matches!(phase, Phase::Serving | Phase::Draining(_))
            || pipelines.serve(handle, relay, now, router) != Sharing::Waiting
        {
            pipelines.release(handle, relay, router);
            return false;
        }
        trace!(self, "a{application} waits for a shared request");
        self.schedule_pipelines();
        true
    }

    pub(super) fn stop_sharing(&mut self, application: usize) {
        let Proxy { relays, sockets, pipelines, router, .. } = self.proxy();
        if let Some((relay, _)) = relays.get_mut(&application)
            && let Some(handle) = sockets.get(&application).and_then(|socket| socket.handle)
        {
            pipelines.release(handle, relay, router);
        }
    }

    pub(super) fn on_pipeline_bytes(&mut self, link: u64, bytes: Option<Bytes>) {
        trace!(self, "the pipeline with link {link} gets {bytes:?}");
        let (now, pipelines) = (Duration::from_micros(self.now), &mut self.proxy().pipelines);
        match bytes {
            Some(bytes) => {
                let end = pipelines.links().find(|end| end.id == link).expect("a wire has a link");
                end.from_server.extend_from_slice(&bytes);
            }
            None => pipelines.on_link_lost(link, now),
        }
        self.advance_pipelines();
    }

    pub(super) fn advance_pipelines(&mut self) {
        let now = Duration::from_micros(self.now);
        let before = [self.shared_reads(), self.shared_writes()];
        let Proxy { pipelines, router, sockets, .. } = self.proxy();
        pipelines.advance(now, router);
        let client_at =
            |handle| sockets.iter().find(|(_, socket)| socket.handle == Some(handle)).map(|(id, _)| *id);
        let woken: Vec<usize> = pipelines.take_woken().filter_map(client_at).collect();
        let take =
            |end: LinkEnd| (Owner::Pipeline(end.id), end.server.address.clone(), end.to_server.split());
        let links = pipelines.links().map(take).collect();
        self.follow_links(|owner| matches!(owner, Owner::Pipeline(_)), links);
        let [reads, writes] = [self.shared_reads() - before[0], self.shared_writes() - before[1]];
        self.counts.add("shared reads", reads);
        self.counts.add("shared writes", writes);
        self.counts.add("shared requests handed back", (woken.len() as u64).saturating_sub(reads + writes));
        for application in woken {
            self.schedule(0, Event::Proxy(ProxyEvent::Advance(application)));
        }
        self.schedule_proxy();
    }

    pub(super) fn schedule_pipelines(&mut self) {
        let (now_us, now) = (self.now, Duration::from_micros(self.now));
        let Proxy { pipelines, pipelines_at, .. } = self.proxy();
        let wanted = if pipelines.is_needed() { Some(now) } else { pipelines.wake_at(now) };
        if let Some(at) = earlier(wanted, pipelines_at, now_us) {
            self.queue.push(at, Event::Proxy(ProxyEvent::AdvancePipelines));
        }
    }
}
