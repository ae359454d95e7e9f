//! A proxy in front of each server's peer port. The first bytes of a connection name the server
//! that opened it, so each direction between two servers is a link of its own.
//!
//! - A link that is cut closes its connections. Some new connections close at once, and others get
//!   no answer until the link is restored.
//! - On an unreliable link, each message is lost or delayed independently, so one may overtake
//!   another. A snapshot transfer can't lose a part. Instead, its connection breaks with the
//!   probability of a lost message.

use std::{collections::BTreeMap, io, sync::Arc};

use bytes::{Bytes, BytesMut};
use pontoon_wire::{
    handshake::{Peer, Purpose, peek},
    peer::{Decoder, encode},
};
use tokio::{
    io::AsyncWriteExt,
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::watch,
    time::{Instant, sleep, sleep_until},
};

use super::{
    links::Links,
    proxy::{Proxy, connect, forward, read},
};
use crate::cluster::Server;

const FRAME_BYTES_MAX: usize = 256 << 20;

/// Listens in front of the peer port of server `to`.
pub(super) async fn start(to: Server, port: u16, links: Arc<Links>) -> io::Result<Proxy> {
    Proxy::start(move |stream| serve(stream, to, port, links.clone())).await
}

async fn serve(stream: TcpStream, to: Server, port: u16, links: Arc<Links>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let (mut from_initiator, to_initiator) = stream.into_split();
    let mut input = BytesMut::new();
    let hello = next_part(&mut from_initiator, &mut input).await?;
    let peer = peek(&hello).map_err(io::Error::other)?.and_then(|part| part.claimed);
    let peer = peer.ok_or_else(|| io::Error::other("the handshake starts without a hello"))?;
    let from = peer.node.0 as usize - 1;
    let mut link = links.link(from, to).ok_or_else(|| io::Error::other("no server of this cluster"))?;
    if !*link.borrow_and_update() {
        return refuse(&links, link).await;
    }
    let (from_server, mut to_server) = connect(port).await?.into_split();
    to_server.write_all(&hello).await?;
    let there = async {
        if links.unreliable {
            messages(&links, peer, input, from_initiator, to_server).await
        } else {
            to_server.write_all(&input).await?;
            forward(from_initiator, to_server).await
        }
    };
    // The link comes first: on a busy machine, the servers' next messages may have arrived before
    // this task learns that the link was cut.
    tokio::select! {
        biased;
        _ = link.wait_for(|up| !up) => Ok(()),
        ended = async { tokio::try_join!(there, forward(from_server, to_initiator)) } => ended.map(drop),
    }
}

/// Refuses a connection over a link that is cut: closes it at once, or leaves it without an answer
/// until the link is restored.
async fn refuse(links: &Links, mut link: watch::Receiver<bool>) -> io::Result<()> {
    if links.fork().chance(0.5) {
        // An error means that the cluster is gone.
        let _ = link.wait_for(|up| *up).await;
    }
    Ok(())
}

async fn next_part(from: &mut OwnedReadHalf, input: &mut BytesMut) -> io::Result<Bytes> {
    loop {
        if let Some(part) = peek(input).map_err(io::Error::other)? {
            return Ok(input.split_to(part.bytes).freeze());
        }
        read(from, input).await?;
    }
}

/// Forwards everything after the hello (the first part of the handshake) over an unreliable link.
async fn messages(
    links: &Links,
    peer: Peer,
    mut input: BytesMut,
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
) -> io::Result<()> {
    let proof = next_part(&mut from, &mut input).await?;
    to.write_all(&proof).await?;
    if peer.purpose == Purpose::Snapshot {
        sleep(links.request().ok_or(io::ErrorKind::ConnectionReset)?).await;
        to.write_all(&input).await?;
        return forward(from, to).await;
    }
    let mut decoder = Decoder::new(FRAME_BYTES_MAX);
    // Delayed messages keyed by due time. The number distinguishes messages that are due at the
    // same time.
    let mut delayed: BTreeMap<(Instant, u64), BytesMut> = BTreeMap::new();
    let mut number = 0;
    loop {
        while let Some(frame) = decoder.decode(&mut input).map_err(io::Error::other)? {
            if let Some(delay) = links.request() {
                let mut bytes = BytesMut::new();
                encode(&frame, &mut bytes);
                delayed.insert((Instant::now() + delay, number), bytes);
                number += 1;
            }
        }
        let due = delayed.first_key_value().map(|((at, _), _)| *at);
        tokio::select! {
            more = read(&mut from, &mut input) => more?,
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                let (_, bytes) = delayed.pop_first().expect("one is due");
                to.write_all(&bytes).await?;
            }
        }
    }
}
