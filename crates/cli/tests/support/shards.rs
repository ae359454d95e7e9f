//! Splits the shards of a [`Cluster`].

use pontoon_resp::Reply;

use super::Cluster;

impl Cluster {
    /// Starts stopped servers that wait for a split of the shard of server `contact`. Returns once
    /// they are its members.
    pub fn start_for_split(&mut self, contact: usize, ids: &[usize]) {
        let contact_address = format!("127.0.0.1:{}", self.peer_port(contact));
        for id in ids {
            self.spawn(*id, &["--join", &contact_address, "--for-split"]);
        }
        // A server keeps its id across a restart only after it has logged this line.
        ids.iter().for_each(|id| self.await_log(*id, "recovered"));
    }

    /// Splits the shard of server `contact` at this slot, and waits until the new shard serves.
    /// `ids` are stopped servers of [`Cluster::start_some`], as many as the shard has voters. Their
    /// node ids may differ from these. Sets `cluster-mode strict`, and pins nothing.
    pub fn split(&mut self, contact: usize, at: u16, ids: &[usize]) {
        self.start_for_split(contact, ids);
        assert_eq!(self.connect(contact).call(&["CONFIG", "SET", "cluster-mode", "strict"]), Reply::Ok);
        let shard = self.shard_of(contact).expect("the server runs").to_string();
        let flags = ["--accept-reordering", "--spread", "--skip-logins", "--timeout", "60s"];
        let ended = self
            .run_at(contact, &[&["split", "--shard", &shard, "--at", &at.to_string()], &flags[..]].concat());
        assert_eq!(ended.code, 0, "{}\n{}", ended.stderr, self.logs());
        self.wait_until("all new servers have moved", || {
            ids.iter().all(|id| self.shard_of(*id) == Some(at.into()))
        });
    }

    /// Returns the first slot of a server's shard, or `None` if the server is unreachable or the
    /// cluster isn't `strict`.
    pub fn shard_of(&self, id: usize) -> Option<u64> {
        self.figure(id, "raft_shard")
    }
}
