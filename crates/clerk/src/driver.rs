//! The task that passes events to the [`ClerkMachine`] and performs its outputs. Each connection
//! has a task of its own.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use pontoon_resp::Value;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinHandle,
    time::{Instant, sleep_until},
};

use crate::{
    ClerkError, ClerkOptions,
    connection::{self, Event},
    machine::{CallId, ClerkMachine, ConnectionId, Input, Output, Request},
};

#[derive(Debug)]
pub(crate) enum Command {
    Call {
        call: CallId,
        request: Request,
        deadline: Instant,
        caller: oneshot::Sender<Result<Value, ClerkError>>,
    },
    Close(oneshot::Sender<()>),
}

/// Maximum number of commands and events to process before anything is sent. Their requests share a
/// packet.
const BATCH_MAX: usize = 256;

/// Maximum number of events in the queue from the connections to the driver.
const EVENTS_MAX: usize = 64;

/// Serves all handles of a Clerk, until all of them are dropped or one asks to close.
pub(crate) async fn run(
    options: ClerkOptions,
    mut commands: mpsc::Receiver<Command>,
    abandoned: mpsc::UnboundedReceiver<CallId>,
) {
    let (events, mut event_queue) = mpsc::channel(EVENTS_MAX);
    let mut driver = Driver::new(options, events, abandoned);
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
            Some((connection, event)) = event_queue.recv() => driver.on_event(connection, event),
            () = sleep_until(wake_at) => driver.step(Input::Tick),
        }
        for _ in 0..BATCH_MAX {
            let (command, event) = (commands.try_recv().ok(), event_queue.try_recv().ok());
            if command.is_none() && event.is_none() {
                break;
            }
            command.into_iter().for_each(|command| driver.on_command(command));
            event.into_iter().for_each(|(connection, event)| driver.on_event(connection, event));
        }
        driver.flush();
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
    options: Arc<ClerkOptions>,
    /// Time zero of the machine's clock.
    start: Instant,
    abandoned: mpsc::UnboundedReceiver<CallId>,
    callers: HashMap<CallId, oneshot::Sender<Result<Value, ClerkError>>>,
    connections: BTreeMap<ConnectionId, Connection>,
    events: mpsc::Sender<(ConnectionId, Event)>,
    closers: Vec<oneshot::Sender<()>>,
    closed: bool,
}

/// Handle of a connection's task. Dropping it ends the task.
struct Connection {
    unsent: BytesMut,
    /// Unbounded, but contains each call in flight at most once.
    packets: mpsc::UnboundedSender<Bytes>,
    task: JoinHandle<()>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Driver {
    fn new(
        options: ClerkOptions,
        events: mpsc::Sender<(ConnectionId, Event)>,
        abandoned: mpsc::UnboundedReceiver<CallId>,
    ) -> Driver {
        // Without random numbers, clerks work just as well, but retry at the same moments.
        let machine = ClerkMachine::new(options.clone(), getrandom::u64().unwrap_or_default());
        Driver {
            machine,
            options: Arc::new(options),
            start: Instant::now(),
            abandoned,
            callers: HashMap::new(),
            connections: BTreeMap::new(),
            events,
            closers: Vec::new(),
            closed: false,
        }
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Call { call, request, deadline, caller } => {
                // Calls that this caller has abandoned must not be executed after its new call.
                while let Ok(call) = self.abandoned.try_recv() {
                    self.step(Input::Abandoned(call));
                }
                if caller.is_closed() {
                    return;
                }
                self.callers.insert(call, caller);
                let deadline = deadline.saturating_duration_since(self.start);
                self.step(Input::Submit { call, request, deadline });
            }
            Command::Close(done) => {
                self.closers.push(done);
                self.step(Input::Close);
            }
        }
    }

    fn on_event(&mut self, connection: ConnectionId, event: Event) {
        match event {
            Event::Connected(address) => self.step(Input::Connected(connection, address.to_string())),
            Event::AuthFailed(error) => self.step(Input::AuthFailed(connection, error)),
            Event::Progress => self.step(Input::Progress(connection)),
            Event::Replies(values) => {
                values.into_iter().for_each(|value| self.step(Input::Reply(connection, value)));
            }
            Event::Lost(reason) => {
                self.connections.remove(&connection);
                self.step(Input::Lost(connection, reason));
            }
        }
    }

    fn step(&mut self, input: Input) {
        self.machine.step(self.start.elapsed(), input);
        for output in self.machine.outputs() {
            self.perform(output);
        }
    }

    fn perform(&mut self, output: Output) {
        match output {
            Output::Connect { connection, server } => {
                let (packets, queue) = mpsc::unbounded_channel();
                let (options, address) = (self.options.clone(), self.machine.address(server).to_string());
                let task =
                    tokio::spawn(connection::run(options, address, connection, queue, self.events.clone()));
                self.connections.insert(connection, Connection { unsent: BytesMut::new(), packets, task });
            }
            Output::Disconnect(connection) => {
                self.connections.remove(&connection);
            }
            Output::Send { connection, request } => {
                // A missing connection has ended. Its event is on the way to the machine.
                if let Some(connection) = self.connections.get_mut(&connection) {
                    request.encode(&mut connection.unsent);
                }
            }
            Output::Finish { call, outcome } => {
                if let Some(caller) = self.callers.remove(&call) {
                    // An error means that the caller is gone.
                    let _ = caller.send(outcome);
                }
            }
            Output::Closed => self.closed = true,
        }
    }

    /// Hands the requests of this batch to the connections.
    fn flush(&mut self) {
        for connection in self.connections.values_mut() {
            if !connection.unsent.is_empty() {
                // An error means that the task has ended. Its event is on the way.
                let _ = connection.packets.send(connection.unsent.split().freeze());
            }
        }
    }

    fn end(&mut self) {
        self.connections.clear();
        for done in self.closers.drain(..) {
            // An error means that the caller is gone.
            let _ = done.send(());
        }
    }
}
