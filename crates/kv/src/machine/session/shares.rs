//! Per-user fair shares of sessions and stored replies.

use std::collections::BTreeMap;

use super::Principal;

/// A user may hold up to this multiple of the remaining free capacity.
const HELD_PER_FREE: u64 = 15;

/// Limits for the stored replies of all sessions together. They bound the memory, about 200 bytes
/// per reply, and the work of a single log entry if all sessions expire at once.
pub(super) const REPLIES_MAX: u64 = 1 << 20;
const REPLY_COST_MAX: u64 = 1 << 20;

/// Limit for the cost of all stored replies while the disks are full: 64 MiB.
const FULL_DISK_REPLY_COST_MAX: u64 = 16 << 10;
/// Beyond that limit, each user may still store this much: 256 KiB.
const FULL_DISK_OWN_COST: u64 = 64;

/// Whether a user who holds `held` units of a resource may take another, while `free` are left.
///
/// A lone user gets 15/16 of the resource, the next one 15/16 of the rest, and so on. This is the
/// dynamic threshold of Choudhury and Hahne (IEEE/ACM Transactions on Networking 6(2), 1998).
pub fn is_within_share(held: u64, free: u64) -> bool {
    spare_for(held) < free
}

/// Number of units that a user who holds `held` units must leave for others.
pub fn spare_for(held: u64) -> u64 {
    held / HELD_PER_FREE
}

/// Resources of client sessions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Held {
    /// The sessions that count toward the limit.
    pub(super) sessions: u64,
    pub(super) inherited_sessions: u64,
    pub(super) replies: u64,
    /// The cost of the replies that are stored in chunks.
    pub(super) reply_cost: u64,
}

/// Invariant: `total` is the sum of the [capped](Held::capped) values of `by_user`, which has no
/// empty ones.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Shares {
    by_user: BTreeMap<Principal, Held>,
    total: Held,
}

impl Shares {
    pub(super) fn may_open(&self, user: Principal, sessions_max: u32) -> bool {
        is_within_share(self.of(user).sessions, u64::from(sessions_max).saturating_sub(self.total.sessions))
    }

    /// Whether a user's sessions may store more than the one reply that each needs to progress.
    pub(super) fn may_store(&self, user: Principal, are_disks_full: bool) -> bool {
        let fits = |own: Held| {
            is_within_share(own.replies, REPLIES_MAX.saturating_sub(self.total.replies))
                && is_within_share(own.reply_cost, REPLY_COST_MAX.saturating_sub(self.total.reply_cost))
                && !(are_disks_full
                    && self.total.reply_cost >= FULL_DISK_REPLY_COST_MAX
                    && own.reply_cost >= FULL_DISK_OWN_COST)
        };
        fits(self.total) || fits(self.of(user))
    }

    /// The users who own sessions.
    pub(super) fn owners(&self) -> impl Iterator<Item = Principal> {
        self.by_user
            .iter()
            .filter(|(_, held)| held.sessions + held.inherited_sessions > 0)
            .map(|(user, _)| *user)
    }

    /// Records that a user holds `new` in place of `old`.
    pub(super) fn replace(&mut self, user: Principal, old: Held, new: Held) {
        if old == new {
            return;
        }
        let own = self.by_user.entry(user).or_default();
        let before = own.capped();
        own.replace(old, new);
        self.total.replace(before, own.capped());
        if *own == Held::NOTHING {
            self.by_user.remove(&user);
        }
    }

    fn of(&self, user: Principal) -> Held {
        self.by_user.get(&user).copied().unwrap_or_default()
    }
}

impl Held {
    pub(super) const NOTHING: Held = Held { sessions: 0, inherited_sessions: 0, replies: 0, reply_cost: 0 };

    /// One session, without its replies.
    pub(super) fn session(is_inherited: bool) -> Held {
        Held { sessions: (!is_inherited).into(), inherited_sessions: is_inherited.into(), ..Held::NOTHING }
    }

    fn replace(&mut self, old: Held, new: Held) {
        self.sessions = self.sessions + new.sessions - old.sessions;
        self.inherited_sessions = self.inherited_sessions + new.inherited_sessions - old.inherited_sessions;
        self.replies = self.replies + new.replies - old.replies;
        self.reply_cost = self.reply_cost + new.reply_cost - old.reply_cost;
    }

    /// Leaves out the replies beyond the largest share. Every session may store one reply, so a
    /// user can exceed that share, but not at the expense of others.
    fn capped(self) -> Held {
        let cap = |held: u64, max: u64| held.min(max / (HELD_PER_FREE + 1) * HELD_PER_FREE);
        Held {
            replies: cap(self.replies, REPLIES_MAX),
            reply_cost: cap(self.reply_cost, REPLY_COST_MAX),
            ..self
        }
    }
}
