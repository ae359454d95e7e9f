//! Safe resends: if a pipeline's first reply makes a library resend all of it, none of its writes
//! has run. This is the rule of go-redis.

use std::collections::VecDeque;

use pontoon_resp::{ErrorCode, Reply};

use super::{Violation, ensure};

/// The pipelines of one connection.
#[derive(Debug, Default)]
pub(crate) struct SafeResends {
    unanswered: VecDeque<Sent>,
    /// The first reply of the current pipeline, if it prompts a resend.
    prompt: Option<String>,
}

#[derive(Debug)]
struct Sent {
    is_first: bool,
    writes: bool,
}

impl SafeResends {
    /// Records a pipeline, given whether each request writes unless it fails.
    pub(crate) fn on_pipeline(&mut self, writes: impl Iterator<Item = bool>) {
        self.unanswered.extend(writes.enumerate().map(|(at, writes)| Sent { is_first: at == 0, writes }));
    }

    pub(crate) fn on_reply(&mut self, reply: &Reply) -> Result<(), Violation> {
        let Some(sent) = self.unanswered.pop_front() else { return Ok(()) };
        let error = if let Reply::Error(text) = reply { Some(&text[..]) } else { None };
        if sent.is_first {
            let prompts = |error: &&str| ErrorCode::of(error).is_some_and(ErrorCode::resends_pipeline);
            self.prompt = error.filter(prompts).map(String::from);
        }
        let may_have_run = sent.writes && error.is_none_or(|error| ErrorCode::Unknown.begins(error));
        ensure!(
            !may_have_run || self.prompt.is_none(),
            "no error makes a library repeat a write",
            "a write gets {reply:?} after {:?}",
            self.prompt
        );
        Ok(())
    }
}
