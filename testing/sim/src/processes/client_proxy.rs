//! A proxy between one client and one server.
//!
//! On an unreliable network, requests are delayed, and requests and replies get lost. The
//! probabilities come from labrpc, the network of the original lab suite. On a TCP connection, loss
//! means that the connection breaks: before the request is forwarded, or instead of the reply.

use std::{io, sync::Arc};

use bytes::BytesMut;
use pontoon_resp::{
    Parsed, Protocol, ReplyLimits, ReplyParser, RequestLimits, RequestParser, encode, encode_request,
};
use tokio::{
    io::AsyncWriteExt,
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::watch,
    time::sleep,
};

use super::{
    links::Links,
    proxy::{Proxy, connect, forward, read},
};

#[derive(Debug)]
pub(super) struct ClientProxy {
    proxy: Proxy,
    up: watch::Sender<bool>,
}

impl ClientProxy {
    /// Listens in front of a server's client port.
    pub(super) async fn start(port: u16, links: Arc<Links>) -> io::Result<ClientProxy> {
        let up = watch::Sender::new(true);
        let watched = up.clone();
        let proxy =
            Proxy::start(move |stream| serve(stream, port, watched.subscribe(), links.clone())).await?;
        Ok(ClientProxy { proxy, up })
    }

    pub(super) fn address(&self) -> &str {
        &self.proxy.address
    }

    /// Lets the client reach the server if `up`. Otherwise, closes the client's connections.
    pub(super) fn set(&self, up: bool) {
        self.up.send_replace(up);
    }
}

async fn serve(
    stream: TcpStream,
    port: u16,
    mut up: watch::Receiver<bool>,
    links: Arc<Links>,
) -> io::Result<()> {
    if !*up.borrow_and_update() {
        return Ok(());
    }
    stream.set_nodelay(true)?;
    let (from_client, to_client) = stream.into_split();
    let (from_server, to_server) = connect(port).await?.into_split();
    let both = async {
        if links.unreliable {
            tokio::try_join!(
                requests(&links, from_client, to_server),
                replies(&links, from_server, to_client)
            )
        } else {
            tokio::try_join!(forward(from_client, to_server), forward(from_server, to_client))
        }
    };
    tokio::select! {
        biased;
        _ = up.wait_for(|up| !up) => Ok(()),
        ended = both => ended.map(drop),
    }
}

/// Forwards one request at a time, so that replies keep their order.
async fn requests(links: &Links, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) -> io::Result<()> {
    let mut parser = RequestParser::new(RequestLimits::default());
    let (mut input, mut output) = (BytesMut::new(), BytesMut::new());
    loop {
        while let Some(parsed) = parser.parse(&mut input).map_err(io::Error::other)? {
            let Parsed::Request(words) = parsed else {
                return Err(io::Error::other("a request without end"));
            };
            sleep(links.request().ok_or(io::ErrorKind::ConnectionReset)?).await;
            encode_request(&words, &mut output);
            to.write_all_buf(&mut output).await?;
        }
        read(&mut from, &mut input).await?;
    }
}

async fn replies(links: &Links, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) -> io::Result<()> {
    let mut parser = ReplyParser::new(ReplyLimits::default());
    let (mut input, mut output) = (BytesMut::new(), BytesMut::new());
    loop {
        while let Some(value) = parser.parse(&mut input).map_err(io::Error::other)? {
            if !links.reply() {
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            encode(&value, Protocol::Resp2, &mut output);
            to.write_all_buf(&mut output).await?;
        }
        read(&mut from, &mut input).await?;
    }
}
