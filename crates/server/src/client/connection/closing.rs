//! Closes a connection. While a blocking command is taking data, the connection stays open for its
//! reply, whatever the reason for closing is. Otherwise the data would be lost.

use std::{io, mem};

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::{Connection, held::HeldRequest};
use crate::client::{
    command::{
        Continuation, backup,
        blocking::{Disconnect, Unblock},
    },
    state::rights,
};

impl Connection<'_> {
    /// Closes the connection without waiting for answers or for the client, and logs the reason.
    /// The client still gets the replies that fit into its socket.
    pub(super) fn eject(&mut self, reason: Option<&str>) {
        reason.inspect(|reason| self.service.log_closed(self.state.client.address, reason));
        self.is_ejected = true;
        self.is_closing = true;
        self.input.buffer = Default::default();
    }

    /// Asks a blocking command to end if the connection must close. Returns true if the connection
    /// needn't wait for that, because no reply can reach the client or there will be none.
    pub(super) fn closes_while_blocked(&self) -> bool {
        let must_close = self.is_closing || self.is_stopping();
        if must_close {
            self.state.client.unblock(Unblock::Disconnect(Disconnect("the connection is closing")));
        }
        self.input.has_ended || must_close && self.has_stopped_server
    }

    /// Ends a blocking command without a reply. The connection closes after the earlier replies.
    pub(super) fn on_disconnect(&mut self, number: u32, Disconnect(reason): Disconnect) {
        if !self.is_closing && !self.is_stopping() {
            self.service.log_closed(self.state.client.address, reason);
        }
        self.pipeline.omit(number);
        self.is_closing = true;
    }

    /// Applies changed rights to this open connection.
    pub(super) fn on_users_changed(&mut self) {
        if let Some(HeldRequest::Running(_, Continuation::Change(_))) = &self.held {
            // A client that sets a password for its own user stays logged in, as in Redis.
            self.state.confirm_login();
        }
        let before = self.state.user.clone();
        let may_stay = self.state.update_rights(self.service);
        let keeps_rights =
            || may_stay && before.as_deref().map(rights) == self.state.user.as_deref().map(rights);
        if self.held.as_ref().is_some_and(HeldRequest::waits_for_data) && !keeps_rights() {
            // The client will reconnect, and send its command again. Then the new rights apply.
            let reason = "the rights of the client changed while it waited for data";
            self.service.log_closed(self.state.client.address, reason);
            self.is_closing = true;
        }
        self.is_closing |= !may_stay;
    }

    /// Ends the stream after the last reply, and after the backup if the client has asked for one.
    pub(super) async fn shut_down(
        &mut self,
        mut reader: impl AsyncRead + Unpin,
        mut writer: impl AsyncWrite + Unpin,
        stopped: impl Future<Output = ()>,
    ) -> io::Result<()> {
        if self.state.wants_backup && !self.is_stopping() {
            tokio::select! {
                sent = backup::send(&mut writer, &mut reader, self.service, &self.core.reactor) => sent?,
                () = stopped => {}
            }
        }
        writer.shutdown().await
    }

    /// Closes the client's socket. If the client has sent `SHUTDOWN`, the socket stays open until
    /// the process ends, so the client can tell when the server has stopped.
    pub(super) fn close(&self, stream: impl Sized) {
        if self.has_stopped_server {
            mem::forget(stream);
        }
    }
}
