//! Splits off the planned shards, one after the other, with the commands that an operator uses.

use std::{
    env,
    io::{self, Read},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use pontoon_cli_support::terminal::{failure::Failure, output};

use super::{
    folder::{Folder, Split},
    plan::Plan,
};

/// Pause after a command that has failed, for example because new servers haven't joined yet.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Time for which a step may fail before the user sees why.
const QUIET_TIME: Duration = Duration::from_secs(10);

/// Runs one command at a time, until it succeeds. Dropping the splitter ends the command, and the
/// servers finish or undo the split by themselves.
#[derive(Debug)]
pub struct Splitter {
    is_strict: bool,
    running: Option<Child>,
    next_attempt: Instant,
    next_complaint: Instant,
}

impl Splitter {
    pub fn new(now: Instant) -> Splitter {
        Splitter { is_strict: false, running: None, next_attempt: now, next_complaint: now + QUIET_TIME }
    }

    /// Begins or ends a step. Returns whether a shard has been split off.
    pub fn poll(&mut self, now: Instant, plan: &Plan, folder: &mut Folder) -> Result<bool, Failure> {
        let Some(split) = folder.next_split() else { return Ok(false) };
        let failed = |error| Failure::new(format_args!("cannot run `pontoon split`: {error}"));
        let Some(child) = &mut self.running else {
            if now >= self.next_attempt {
                self.running = Some(self.spawn(split, plan).map_err(failed)?);
            }
            return Ok(false);
        };
        let Some(status) = child.try_wait().map_err(failed)? else { return Ok(false) };
        let mut errors = String::new();
        child.stderr.take().expect("stderr is a pipe").read_to_string(&mut errors).map_err(failed)?;
        self.running = None;
        if !status.success() {
            self.next_attempt = now + RETRY_PAUSE;
            if now >= self.next_complaint {
                self.next_complaint = now + QUIET_TIME;
                let reason = errors.lines().last().unwrap_or_default().trim_start_matches("pontoon: ");
                output::print_line(format_args!(
                    "still waiting for shard {}: {}",
                    split.child,
                    reason.trim()
                ));
            }
            return Ok(false);
        }
        self.next_complaint = now + QUIET_TIME;
        if !self.is_strict {
            self.is_strict = true;
            return Ok(false);
        }
        folder.mark_split(split.child).map_err(Failure::new)?;
        output::print_line(format_args!("shard {} is split off", split.child));
        Ok(true)
    }

    fn spawn(&self, Split { parent, child }: Split, plan: &Plan) -> io::Result<Child> {
        let mut command = Command::new(env::current_exe()?);
        match self.is_strict {
            false => command.args(["config", "cluster-mode", "strict"]),
            true => command.args(["split", &parent.to_string(), "--at", &child.to_string()]),
        };
        let servers: Vec<String> = plan.ids().map(|node| plan.address(node)).collect();
        // The user's variables may describe another cluster.
        command.env_clear().args(["--servers", &servers.join(",")]);
        command.envs(plan.password.iter().map(|password| ("PONTOON_PASSWORD", password)));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()
    }
}

impl Drop for Splitter {
    fn drop(&mut self) {
        if let Some(child) = &mut self.running {
            // An error means that the process has just ended.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
