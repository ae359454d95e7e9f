//! Commands that concern all shards. No reply may pass off one shard's result as the cluster's.

use bytes::Bytes;
use pontoon_resp::{
    Identity, Reply,
    cluster::{ShardId, Slot, SlotRange},
};

use super::{Clerk, unexpected_reply};
use crate::{ClerkError, machine::ClerkRequest};

const ADVICE: &str = "the cluster has several shards: send this command to each of Clerk::shards";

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

    /// Submits a request whose result is complete only if there's a single shard. The Clerk's map
    /// may be outdated, so a server must confirm that afterward.
    pub(super) async fn submit_to_only_shard(&self, request: ClerkRequest) -> Result<Reply, ClerkError> {
        if self.shard.is_some() {
            return self.submit(request).await;
        }
        let first = Clerk { shard: Some(ShardId::default()), ..self.clone() };
        let is_write = matches!(request, ClerkRequest::Write(_));
        if is_write {
            first.check_only_shard().await?;
        }
        let reply = first.submit(request).await?;
        match first.check_only_shard().await {
            Ok(()) => Ok(reply),
            Err(error) if is_write => Err(ClerkError::Unknown {
                reason: format!(
                    "shard 0 has executed it, but another may have been split off before ({error})"
                ),
            }),
            Err(error) => Err(error),
        }
    }

    async fn check_only_shard(&self) -> Result<(), ClerkError> {
        match self.slots().await? {
            SlotRange::ALL => Ok(()),
            _ => Err(ClerkError::Rejected(format!("ERR not executed: {ADVICE}"))),
        }
    }

    /// Asks for the slots of this handle's shard. That needs no right.
    async fn slots(&self) -> Result<SlotRange, ClerkError> {
        let reply = self.submit(ClerkRequest::Read(["PONTOON", "ID"].map(Bytes::from).into())).await?;
        Identity::from_reply(&reply).map(|identity| identity.slots).ok_or_else(|| unexpected_reply(&reply))
    }
}
