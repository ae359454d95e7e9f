//! Commands that apply to all shards. One shard's result must never be mistaken for the cluster's.

use bytes::Bytes;
use pontoon_resp::{
    ErrorCode, Identity, Reply,
    cluster::{ShardId, Slot, SlotRange},
};

use super::{Clerk, unexpected_reply};
use crate::{
    ClerkError,
    command::{Command, batch},
    machine::ClerkRequest,
};

const ADVICE: &str = "the command applies to all shards: send it to each handle from Clerk::shards";

impl Clerk {
    /// Returns one handle per shard, in slot order. Each handle sends keyless commands to its own
    /// shard, while commands with keys still go to the shard that owns them.
    ///
    /// Operations aren't atomic across shards, and the list doesn't include shards that are split
    /// off later. If that matters, check afterward that the number of shards hasn't changed.
    ///
    /// ```no_run
    /// # async fn example(clerk: pontoon_clerk::Clerk) -> Result<(), pontoon_clerk::ClerkError> {
    /// for shard in clerk.shards().await? {
    ///     shard.call(&["SCRIPT", "LOAD", "return redis.call('INCR', KEYS[1])"]).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if any shard is unreachable.
    pub async fn shards(&self) -> Result<Vec<Clerk>, ClerkError> {
        let mut shards = Vec::new();
        let mut next = Some(Slot::default());
        while let Some(first) = next {
            let shard = Clerk { shard: Some(ShardId(first)), ..self.clone() };
            next = Slot::new(shard.slots().await?.last.max(first).number() + 1);
            shards.push(shard);
        }
        Ok(shards)
    }

    /// Submits commands as a batch. Inside a batch, a server refuses a command that would miss
    /// other shards, or redirects it to a pinned database's shard, even if the Clerk's map is
    /// stale.
    pub(super) async fn submit_batch(
        &self,
        conditions: Vec<Command>,
        parts: Vec<Command>,
    ) -> Result<Reply, ClerkError> {
        let concerns_all_shards = parts.iter().any(Command::concerns_all_shards);
        // A server answers this one for its own shard.
        let counts_subscribers = parts.iter().any(|part| part.is_one_of("pubsub"));
        if counts_subscribers && self.shard.is_none() && self.slots().await? != SlotRange::ALL {
            return Err(ClerkError::Rejected(format!("ERR not executed: {ADVICE}")));
        }
        match self.submit(batch(conditions, parts)).await {
            Err(ClerkError::Rejected(error))
                if concerns_all_shards && ErrorCode::CrossSlot.begins(&error) =>
            {
                Err(ClerkError::Rejected(format!("{} not executed: {ADVICE}", ErrorCode::CrossSlot)))
            }
            result => result,
        }
    }

    /// Fetches the slot range of this handle's shard, which requires no permission.
    async fn slots(&self) -> Result<SlotRange, ClerkError> {
        let reply = self.submit(ClerkRequest::Read(["PONTOON", "ID"].map(Bytes::from).into())).await?;
        Identity::from_reply(&reply).map(|identity| identity.slots).ok_or_else(|| unexpected_reply(&reply))
    }
}
