//! One connection through the proxy.

use std::io::{Error, Result};
use std::sync::Mutex;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::{oneshot, watch};

use super::{NetworkState, PendingReplyCut, ReplyCut, Traffic};

const CHUNK_BYTES: usize = 64 * 1024;

/// Forwards data in both directions. Returns when both sides have closed, one of them fails, or the proxy resets or
/// drops its connections.
pub async fn forward(
    client: TcpStream,
    upstream: String,
    network: watch::Receiver<NetworkState>,
    reply_cut: PendingReplyCut,
) {
    let cuts = network.borrow().cuts;
    let mut warned = network.clone();
    let (mut client, mut server) = (Some(client), None);
    tokio::select! {
        _ = warned.wait_for(|now| now.cuts > cuts) => {
            for end in [client, server].into_iter().flatten() {
                // Dropped now, and with this option that is a reset.
                let _ = end.set_zero_linger();
            }
        }
        _ = pass(&mut client, &mut server, &upstream, network, &reply_cut) => {}
    }
}

async fn pass(
    client: &mut Option<TcpStream>,
    server: &mut Option<TcpStream>,
    upstream: &str,
    mut network: watch::Receiver<NetworkState>,
    reply_cut: &PendingReplyCut,
) -> Result<()> {
    // Over a silent network a server does not answer a handshake either.
    network
        .wait_for(|now| !now.requests_silent && !now.replies_silent)
        .await
        .map_err(Error::other)?;
    let silences = network.borrow().silences;
    let to_client = client.as_mut().unwrap();
    let to_server = server.insert(TcpStream::connect(upstream).await?);
    to_client.set_nodelay(true)?;
    to_server.set_nodelay(true)?;
    let (mut client_reads, mut client_writes) = to_client.split();
    let (mut server_reads, mut server_writes) = to_server.split();

    let triggered = Mutex::new(None);
    let traffic = network.borrow().traffic.clone();
    let requests = forward_one_way(
        (&mut client_reads, &mut server_writes),
        Some(&traffic),
        network.clone(),
        |now, chunk| {
            now.requests_silent
                || now.silences > silences
                || now.pause.as_ref().is_some_and(|pause| pause.fires_at(chunk))
        },
        |chunk| {
            if let Some(observer) = &network.borrow().observer {
                observer(chunk);
            }
            if let Some(cut) = &network.borrow().repeated_cut
                && (cut.matches)(chunk)
            {
                *triggered.lock().unwrap() = Some(ReplyCut {
                    matches: Box::new(cut.matches),
                    substitute: Vec::new(),
                    triggered: oneshot::channel().0,
                    fired: cut.fired.clone(),
                });
            }
            let mut trap = reply_cut.lock().unwrap();
            if trap.as_mut().is_some_and(|trap| (trap.matches)(chunk)) {
                // Known before the request goes out, so that no reply can be faster.
                *triggered.lock().unwrap() = trap.take();
            }
            Ok(())
        },
    );
    let mut caught = None;
    let replies = forward_one_way(
        (&mut server_reads, &mut client_writes),
        None,
        network.clone(),
        |now, _| now.replies_silent || now.silences > silences,
        |_| {
            caught = triggered.lock().unwrap().take();
            if caught.is_some() {
                Err(Error::other("the reply is lost"))
            } else {
                Ok(())
            }
        },
    );
    let passed = tokio::try_join!(requests, replies);
    let Some(caught) = caught else {
        return passed.map(|_| ());
    };
    caught.fired.set();
    if caught.substitute.is_empty() {
        to_client.set_zero_linger()?;
    }
    to_client.write_all(&caught.substitute).await?;
    *client = None;
    // The receiver may have been dropped.
    let _ = caught.triggered.send(());
    // The server finishes its work, and its answer is dropped.
    tokio::io::copy(to_server, &mut tokio::io::sink()).await?;
    Ok(())
}

/// Forwards data in one direction until its end. Calls `see` with each piece before it is sent, and with an empty one
/// at the end.
async fn forward_one_way(
    (from, to): (&mut ReadHalf<'_>, &mut WriteHalf<'_>),
    traffic: Option<&Traffic>,
    mut network: watch::Receiver<NetworkState>,
    is_silent: impl Fn(&NetworkState, &[u8]) -> bool,
    mut see: impl FnMut(&[u8]) -> Result<()>,
) -> Result<()> {
    let mut chunk = vec![0; traffic.and_then(Traffic::max_piece).unwrap_or(CHUNK_BYTES)];
    loop {
        let length = from.read(&mut chunk).await?;
        let delay = network.borrow().delay;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        network
            .wait_for(|now| !is_silent(now, &chunk[..length]))
            .await
            .map_err(Error::other)?;
        see(&chunk[..length])?;
        if length == 0 {
            return to.shutdown().await;
        }
        if let Some(traffic) = traffic {
            traffic.pass(length).await;
        }
        to.write_all(&chunk[..length]).await?;
    }
}
