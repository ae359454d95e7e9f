//! Pins databases and performs the planned splits, using the same commands as an operator.

use std::{
    env,
    io::{self, Read},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use pontoon_admin::ServerStatus;
use pontoon_clerk::CredentialSource;
use pontoon_cli_support::terminal::{failure::Failure, output};
use pontoon_resp::cluster::{Pins, SlotRange};

use super::{
    directory::{Directory, Split},
    plan::Plan,
};

/// Pause after a command that has failed, for example because new servers haven't joined yet.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long a step may keep failing before the reason is printed.
const QUIET_TIME: Duration = Duration::from_secs(10);

/// Runs one command at a time, until it succeeds. Dropping the splitter ends the command, and the
/// servers finish or undo the split by themselves.
#[derive(Debug)]
pub struct Splitter {
    /// The pins that are yet to be set.
    pins: Option<Pins>,
    /// Whether the first split leaves the empty databases unpinned.
    spreads: bool,
    is_strict: bool,
    running: Option<Child>,
    next_attempt: Instant,
    next_complaint: Instant,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Pin(Pins),
    Strict,
    Split(Split),
}

impl Splitter {
    pub fn new(pins: Option<Pins>, spreads: bool, now: Instant) -> Splitter {
        Splitter {
            pins,
            spreads,
            is_strict: false,
            running: None,
            next_attempt: now,
            next_complaint: now + QUIET_TIME,
        }
    }

    pub fn is_done(&self, directory: &Directory) -> bool {
        self.next_step(directory).is_none()
    }

    /// Fails if a server's status shows that the pins can never be set.
    pub fn check_pins(&self, status: &ServerStatus) -> Result<(), Failure> {
        let Some(wanted) = self.pins else { return Ok(()) };
        let has_all = wanted.iter().all(|(database, slot)| status.pins.get(database) == Some(slot));
        if has_all || status.slots == SlotRange::ALL {
            return Ok(());
        }
        Err(Failure::new(format_args!(
            "cannot pin {wanted}, because this cluster has already been split and its pins '{}' are final: \
             omit --pin, or choose another --dir",
            status.pins
        )))
    }

    fn next_step(&self, directory: &Directory) -> Option<Step> {
        let of_split = |split| if self.is_strict { Step::Split(split) } else { Step::Strict };
        self.pins.map(Step::Pin).or_else(|| directory.next_split().map(of_split))
    }

    /// Starts the next step, or checks on the running one.
    pub fn poll(&mut self, now: Instant, plan: &Plan, directory: &mut Directory) -> Result<(), Failure> {
        let Some(step) = self.next_step(directory) else { return Ok(()) };
        let failed = |error| Failure::new(format_args!("cannot run `pontoon {}`: {error}", step.command()));
        let Some(child) = &mut self.running else {
            if now >= self.next_attempt {
                self.running = Some(step.spawn(plan, self.spreads).map_err(failed)?);
            }
            return Ok(());
        };
        let Some(status) = child.try_wait().map_err(failed)? else { return Ok(()) };
        let mut errors = String::new();
        child.stderr.take().expect("stderr is a pipe").read_to_string(&mut errors).map_err(failed)?;
        self.running = None;
        if !status.success() {
            self.next_attempt = now + RETRY_PAUSE;
            if now >= self.next_complaint {
                self.next_complaint = now + QUIET_TIME;
                let reason = errors.lines().last().unwrap_or_default().trim_start_matches("pontoon: ");
                output::print_line(format_args!(
                    "still waiting for `pontoon {}`: {}",
                    step.command(),
                    reason.trim()
                ));
            }
            return Ok(());
        }
        self.next_complaint = now + QUIET_TIME;
        match step {
            Step::Pin(_) => self.pins = None,
            Step::Strict => self.is_strict = true,
            Step::Split(Split { child, .. }) => {
                directory.mark_split(child).map_err(Failure::new)?;
                output::print_line(format_args!("shard {child} has been split off"));
            }
        }
        Ok(())
    }
}

impl Step {
    fn spawn(self, plan: &Plan, spreads: bool) -> io::Result<Child> {
        let mut command = Command::new(env::current_exe()?);
        command.args(self.command().split_whitespace());
        if let Step::Split(_) = self {
            // All servers have the same host and settings, and `up` has checked its own flag.
            command.args(["--skip-logins", "--accept-reordering"]).args(spreads.then_some("--spread"));
        }
        let servers: Vec<String> = plan.ids().map(|node| plan.address(node)).collect();
        // The user's variables may describe another cluster.
        command.env_clear().args(["--servers", &servers.join(",")]);
        command.envs(plan.login.password().map(|password| ("PONTOON_PASSWORD", password)));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()
    }

    fn command(self) -> String {
        match self {
            Step::Pin(pins) => format!("pin {pins}"),
            Step::Strict => "config cluster-mode strict".to_string(),
            Step::Split(Split { parent, child }) => format!("split --shard {parent} --at {child}"),
        }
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
