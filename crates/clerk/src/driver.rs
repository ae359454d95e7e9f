//! The task that passes events to the [`ClerkMachine`] and performs its outputs.

use std::{collections::HashMap, time::Duration};

use pontoon_resp::{Reply, cluster::ShardId};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until},
};

use crate::{
    ClerkError, ClerkOptions,
    machine::{CallId, ClerkMachine, ClerkRequest, Input, Output},
    transport::Transport,
};

#[derive(Debug)]
pub(crate) enum Command {
    Call {
        call: CallId,
        request: ClerkRequest,
        shard: Option<ShardId>,
        deadline: Instant,
        caller: oneshot::Sender<Result<Reply, ClerkError>>,
    },
    Close(oneshot::Sender<()>),
}

/// Maximum number of commands and events to process before anything is sent. Their requests share a
/// packet.
const BATCH_MAX: usize = 256;

/// Serves all handles of a Clerk, until all of them are dropped or one asks to close.
pub(crate) async fn run(
    options: ClerkOptions,
    mut commands: mpsc::Receiver<Command>,
    abandoned: mpsc::UnboundedReceiver<CallId>,
) {
    let mut driver = Driver::new(options, abandoned);
    let mut handles_exist = true;
    while !driver.closed {
        // If no timer is set, waking up once an hour does no harm.
        let wake_at = driver.start + driver.machine.wake_at().unwrap_or(driver.start.elapsed() + HOUR);
        tokio::select! {
            command = commands.recv(), if handles_exist => match command {
                Some(command) => driver.on_command(command),
                None => {
                    handles_exist = false;
                    driver.step(Input::Close);
                }
            },
            Some(call) = driver.abandoned.recv() => driver.step(Input::Abandoned(call)),
            inputs = driver.transport.receive() => inputs.into_iter().for_each(|input| driver.step(input)),
            () = sleep_until(wake_at) => driver.step(Input::Tick),
        }
        for _ in 0..BATCH_MAX {
            let command = commands.try_recv().ok();
            let inputs = driver.transport.try_receive();
            if command.is_none() && inputs.is_none() {
                break;
            }
            command.into_iter().for_each(|command| driver.on_command(command));
            inputs.into_iter().flatten().for_each(|input| driver.step(input));
        }
        driver.transport.flush();
    }
    driver.end();
    // From now on, handles can't send commands. Commands that are already in the queue are answered
    // here.
    commands.close();
    while let Some(command) = commands.recv().await {
        match command {
            Command::Call { caller, .. } => {
                let reason = "the clerk is closed".to_string();
                // An error means that the caller is gone.
                let _ = caller.send(Err(ClerkError::NotExecuted { reason }));
            }
            Command::Close(done) => drop(done),
        }
    }
}

const HOUR: Duration = Duration::from_secs(3600);

struct Driver {
    machine: ClerkMachine,
    transport: Transport,
    /// Time zero of the machine's clock.
    start: Instant,
    abandoned: mpsc::UnboundedReceiver<CallId>,
    callers: HashMap<CallId, oneshot::Sender<Result<Reply, ClerkError>>>,
    closers: Vec<oneshot::Sender<()>>,
    closed: bool,
}

impl Driver {
    fn new(options: ClerkOptions, abandoned: mpsc::UnboundedReceiver<CallId>) -> Driver {
        // Without random numbers, clerks work just as well, but retry at the same moments.
        let machine = ClerkMachine::new(options.clone(), getrandom::u64().unwrap_or_default());
        Driver {
            machine,
            transport: Transport::new(options),
            start: Instant::now(),
            abandoned,
            callers: HashMap::new(),
            closers: Vec::new(),
            closed: false,
        }
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Call { call, request, shard, deadline, caller } => {
                // Calls that this caller has abandoned must not be executed after its new call.
                while let Ok(call) = self.abandoned.try_recv() {
                    self.step(Input::Abandoned(call));
                }
                if caller.is_closed() {
                    return;
                }
                self.callers.insert(call, caller);
                let deadline = deadline.saturating_duration_since(self.start);
                self.step(Input::Submit { call, request, shard, deadline });
            }
            Command::Close(done) => {
                self.closers.push(done);
                self.step(Input::Close);
            }
        }
    }

    fn step(&mut self, input: Input) {
        self.machine.step(self.start.elapsed(), input);
        for output in self.machine.outputs() {
            match self.transport.perform(output) {
                Some(Output::Finish { call, outcome }) => {
                    if let Some(caller) = self.callers.remove(&call) {
                        // An error means that the caller is gone.
                        let _ = caller.send(outcome);
                    }
                }
                Some(Output::Closed) => self.closed = true,
                _ => {}
            }
        }
    }

    fn end(self) {
        drop(self.transport);
        for done in self.closers {
            // An error means that the caller is gone.
            let _ = done.send(());
        }
    }
}
