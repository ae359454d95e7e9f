//! Closes a connection. While a blocking command is taking data, the connection stays open for its
//! reply, whatever the reason for closing is. Otherwise the data would be lost.

use std::{io, mem};

use pontoon_connection::{Host, protocol::Notice};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    task::unconstrained,
};

use super::{BLOCKED_INPUT_BYTES_MAX, Connection, backup};
use crate::client::state::rights;

impl Connection<'_> {
    /// Closes the connection without waiting for answers or for the client, and logs the reason.
    /// The client still gets the replies that fit into its socket.
    pub(super) fn eject(&mut self, reason: Option<&str>) {
        reason.inspect(|reason| self.host.on_disconnect(reason));
        self.is_ejected = true;
        self.machine.close();
        self.input.buffer = Default::default();
    }

    /// Whether the client has closed its side by now. Without this check, an answer that has
    /// arrived at the same time could begin an attempt to take data.
    pub(super) async fn has_stopped_sending(
        &mut self,
        reader: &mut (impl AsyncRead + Unpin),
    ) -> io::Result<bool> {
        while !self.input.has_ended && self.input.buffer.len() < BLOCKED_INPUT_BYTES_MAX {
            self.input.make_room();
            tokio::select! {
                biased;
                bytes = unconstrained(reader.read_buf(&mut self.input.buffer)) => self.on_read(bytes?),
                () = std::future::ready(()) => break,
            }
        }
        Ok(self.input.has_ended)
    }

    /// Applies changed rights to this open connection.
    pub(super) fn on_users_changed(&mut self) {
        let state = &mut self.host.state;
        let before = state.user.clone();
        let may_stay = state.update_rights(self.host.service);
        let keeps_rights = || may_stay && before.as_deref().map(rights) == state.user.as_deref().map(rights);
        if self.machine.has_blocking_task() && !keeps_rights() {
            // The client will reconnect, and send its command again. Then the new rights apply.
            self.host.on_disconnect("the rights of the client changed while it waited for data");
            self.machine.close();
        }
        if !may_stay {
            self.host.state.leaving = true;
            self.machine.close();
        }
    }

    /// Tells a proxy after the last reply that the connection closes on purpose. Otherwise the
    /// proxy would open a new one.
    pub(super) fn dismiss_proxy(&mut self) {
        let is_over = match self.is_ejected {
            true => !self.machine.is_blocked(),
            false => self.host.state.leaving && !self.machine.is_busy(),
        };
        if is_over && self.host.state.proxy.take().is_some() {
            Notice::Killed.encode(&mut self.host.output);
        }
    }

    /// Ends the stream after the last reply, and after the backup if the client has asked for one.
    pub(super) async fn shut_down(
        &mut self,
        mut reader: impl AsyncRead + Unpin,
        mut writer: impl AsyncWrite + Unpin,
        stopped: impl Future<Output = ()>,
    ) -> io::Result<()> {
        if self.host.state.has_stopped_server {
            return Ok(());
        }
        if let Some(freshness) = self.host.state.backup
            && !self.machine.is_stopping()
        {
            let (service, reactor) = (self.host.service, &self.host.core.reactor);
            tokio::select! {
                sent = backup::send(&mut writer, &mut reader, freshness, service, reactor) => sent?,
                () = stopped => {}
            }
        }
        writer.shutdown().await
    }

    /// Closes the client's socket. If the client has sent `SHUTDOWN`, the socket stays open until
    /// the process ends, so the client can tell when the server has stopped.
    pub(super) fn close(&self, stream: impl Sized) {
        if self.host.state.has_stopped_server {
            mem::forget(stream);
        }
    }
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        self.machine.attempt().inspect(|number| self.host.core.leave(*number));
    }
}
