//! Commands that concern all shards. No reply may pass off one shard's result as the cluster's.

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

const ADVICE: &str = "the command concerns all shards: send it to each of Clerk::shards";

impl Clerk {
    /// Returns a handle for each shard, in the order of their slots. Such a handle sends commands
    /// without keys to its shard. Commands with keys still reach the shard that has them.
    ///
    /// Nothing is atomic across shards. A shard that is split off after this call isn't in the
    /// list: if that matters, check afterward that the number of shards is still the same.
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
    /// No server of some shard answers.
    pub async fn shards(&self) -> Result<Vec<Clerk>, ClerkError> {
        let (mut shards, mut next) = (Vec::new(), Some(Slot::default()));
        while let Some(first) = next {
            let shard = Clerk { shard: Some(ShardId(first)), ..self.clone() };
            next = Slot::new(shard.slots().await?.last.max(first).number() + 1);
            shards.push(shard);
        }
        Ok(shards)
    }

    /// In a batch, a server refuses a command that would miss other shards, or redirects it to the
    /// shard of a pinned database. That holds even if the Clerk's map is outdated.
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

    /// Asks for the slots of this handle's shard. That needs no right.
    async fn slots(&self) -> Result<SlotRange, ClerkError> {
        let reply = self.submit(ClerkRequest::Read(["PONTOON", "ID"].map(Bytes::from).into())).await?;
        Identity::from_reply(&reply).map(|identity| identity.slots).ok_or_else(|| unexpected_reply(&reply))
    }
}
