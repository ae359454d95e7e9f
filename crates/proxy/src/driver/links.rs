//! Moves bytes between a state machine's links and their streams.

use std::{
    io,
    pin::pin,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::BytesMut;
use pontoon_net::Stream;
use tokio::io::AsyncWriteExt;

use super::{
    Proxy,
    client::{READ_BYTES, shrink},
};
use crate::LinkEnd;

/// The streams of a relay's links, or of the pipelines' links.
#[derive(Default)]
pub(super) struct LinkStreams(Vec<Stream>);

impl LinkStreams {
    /// Opens and closes streams, so that they match the links, in the same order.
    pub(super) fn follow<'a>(
        &mut self,
        links: impl Iterator<Item = LinkEnd<'a>>,
        proxy: &Proxy,
        now: Duration,
    ) {
        let mut count = 0;
        for end in links {
            let found = self.0[count..].iter().position(|stream| stream.id() == end.id);
            let at = found.map_or(self.0.len(), |found| count + found);
            if found.is_none() {
                self.0.push(proxy.transports.open(end.id, end.server, &proxy.settings.clerk, now));
            }
            self.0.swap(count, at);
            count += 1;
        }
        self.0.truncate(count);
    }

    /// Whether no stream has input or has ended. If so, `waker` is called once that changes.
    pub(super) fn are_quiet(&self, waker: &Waker) -> bool {
        self.0.iter().all(|stream| stream.poll_take(&Context::from_waker(waker), |_| {}).is_pending())
    }

    /// Moves the bytes of all links until their owner must advance. An error has its link's id.
    pub(super) fn poll_transfer<'a>(
        &self,
        context: &mut Context<'_>,
        links: impl Iterator<Item = LinkEnd<'a>>,
        reads: bool,
        mut may_receive: impl FnMut(usize) -> bool,
    ) -> Poll<Result<(), (u64, io::Error)>> {
        let mut result = Poll::Pending;
        for (mut stream, end) in self.0.iter().zip(links) {
            let unsent = end.to_server.len();
            if unsent > 0 {
                // After an error, the last replies may be waiting. The read ends the link.
                drop(pin!(stream.write_all_buf(end.to_server)).poll(context));
                shrink(end.to_server);
            }
            // Only a large upload matters for the relay's deadlines and its share of memory.
            if unsent - end.to_server.len() >= READ_BYTES {
                result = Poll::Ready(Ok(()));
            }
            if end.from_server.is_empty() {
                *end.from_server = BytesMut::new();
            }
            if reads && !end.is_paused {
                let read = stream.poll_read_all(context, end.from_server, &mut may_receive);
                if read.map_err(|error| (end.id, error))?.is_ready() {
                    result = Poll::Ready(Ok(()));
                }
            }
        }
        result
    }
}
