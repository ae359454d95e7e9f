//! Closes a connection, and detects when the client has closed it.

use std::{future::pending, io};

use bytes::Bytes;
use pontoon_net::task::if_ready;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    sync::watch,
};

use super::{Connection, backup, log, signals::stopped};
use crate::client::{
    service::Service,
    state::{ConnectionState, Exit},
};

impl Connection<'_> {
    /// Checks whether a blocked client has disconnected. Otherwise an answer that arrives at the
    /// same moment could trigger a pop whose result nobody receives.
    pub(super) async fn check_client(&mut self, reader: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
        self.read_arrived(reader).await?;
        // The earlier requests have all been answered.
        self.fail_if_lost()?;
        if self.input.has_ended
            && let Some(attempt) = self.machine.on_client_left()
        {
            self.host.core.leave(attempt);
        }
        Ok(())
    }

    /// Writes the replies that fit into the socket now.
    pub(super) async fn write_at_once(&mut self, mut writer: impl AsyncWrite + Unpin) -> io::Result<()> {
        while self.host.output.needs_socket()
            && let Some(written) = if_ready(self.host.output.write(&mut writer)).await
        {
            self.on_written(written)?;
        }
        Ok(())
    }

    /// Ends the stream after the last reply, and after a backup or log entries if the client has
    /// asked for them.
    pub(super) async fn shut_down(
        &mut self,
        mut reader: impl AsyncRead + Unpin,
        mut writer: impl AsyncWrite + Unpin,
        stop: watch::Receiver<bool>,
    ) -> io::Result<()> {
        let exit = self.host.state.exit;
        let service = self.host.service;
        let reactor = &self.host.core.reactor;
        let shut_down = async {
            match exit {
                Some(Exit::Shutdown | Exit::Streams) => return Ok(()),
                Some(Exit::Backup(freshness)) => tokio::select! {
                    biased;
                    () = stopped(stop) => {}
                    sent = backup::send(&mut writer, &mut reader, freshness, service, reactor) => sent?,
                },
                Some(Exit::Log(start)) => tokio::select! {
                    biased;
                    () = stopped(stop) => {}
                    // Boxed so that this large future doesn't inflate every connection's task.
                    sent = Box::pin(log::send(&mut writer, start, service, reactor)) => sent?,
                },
                Some(Exit::Quit) | None => {}
            }
            writer.shutdown().await
        };
        let client = self.host.state.client.clone();
        tokio::select! {
            biased;
            () = revoked(&mut self.host.state, service), if matches!(exit, Some(Exit::Backup(_) | Exit::Log(_))) => {
                Err(io::Error::other("the client's user may no longer read this backup or log stream"))
            }
            closed = shut_down => closed,
            () = client.killed() => Ok(()),
        }
    }
}

/// Waits until the client's user is deleted or disabled, or may no longer run its last command.
async fn revoked(state: &mut ConnectionState, service: &Service) {
    let subcommand = Vec::from_iter(state.command.name.split('|').skip(1).map(Bytes::from));
    while state.update_permissions(service)
        && state.user.as_ref().is_some_and(|user| {
            user.is_on() && user.check(state.command, state.database, &subcommand).is_ok()
        })
    {
        if state.users.changed().await.is_err() {
            return pending().await;
        }
    }
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        self.machine.attempt().inspect(|number| self.host.core.leave(*number));
    }
}
