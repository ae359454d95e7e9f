//! Access to the [subscriber counts](crate::data::subscriptions).

use super::Call;
use crate::{
    Failure, NodeId, Topic,
    data::{
        collection::{Kind, Table},
        subscriptions::{SubscribingServers, counts_key, load_counts},
    },
};

impl Call<'_, '_> {
    pub(crate) fn subscribing_servers(&mut self) -> Result<SubscribingServers, Failure> {
        self.spend(1)?;
        Ok(SubscribingServers::load(self.reader())?)
    }

    /// Saves the server list, dropping the `removed` servers and their tables.
    pub(crate) fn save_subscribing_servers(
        &mut self,
        servers: &mut SubscribingServers,
        removed: &[NodeId],
    ) -> Result<(), Failure> {
        removed.iter().try_for_each(|node| servers.remove(*node, self.log()))?;
        servers.save(self.log());
        self.check_budget()
    }

    /// Opens a server's table of counts, which may be empty.
    pub(crate) fn subscriber_counts(&mut self, node: NodeId, topic: Topic) -> Result<Table, Failure> {
        self.spend(1)?;
        load_counts(self.reader(), node, topic)?.as_ref().map_or(Ok(Table::new(Kind::Hash)), Table::open)
    }

    pub(crate) fn save_subscriber_counts(
        &mut self,
        node: NodeId,
        topic: Topic,
        table: Table,
    ) -> Result<(), Failure> {
        let mut table = table.close();
        self.prepare_save(&mut table)?;
        let mut record = Vec::with_capacity(table.encoded_bytes());
        table.write(&mut record);
        self.log().put(counts_key(node, topic), (!table.is_empty()).then(|| record.into()));
        Ok(())
    }
}
