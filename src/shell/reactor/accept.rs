//! The accept loops. They run on the main thread and hand each new connection to the clients or the peers.

use super::Reactor;
use crate::rpc::ListenerKind;
use crate::shell::fatal;
use crate::shell::limits::{ACCEPT_RETRY, ACCEPTS_PER_TURN, EARLY_ACCEPT_PAUSE};
use crate::shell::network::clients::ListenerSettings;
use crate::shell::network::listener::{Bound, Serves};
use crate::shell::network::socket::{self, Counted, Socket};
use crate::shell::runtime::{self, net};
use std::rc::Rc;

const WARNING_INTERVAL_MS: u64 = 10_000;

/// Runs the accept loop of one listener forever. Dropping the future closes the socket.
pub async fn accept_all(reactor: Rc<Reactor>, bound: Bound) {
    let Bound { serves, name, is_tls, is_plain, socket } = bound;
    let listener = match net::Listener::new(socket) {
        Ok(listener) => listener,
        Err(error) => fatal::socket(&name, &error),
    };
    let (mut is_logged, mut next_warning_ms, mut count) = (false, 0, 0_u64);
    loop {
        // Peers are exempt from the limit, so that a flood of clients cannot cut this member off from its cluster.
        while serves != Serves::Peers && !reactor.has_room() {
            if !is_logged {
                tracing::warn!(
                    address = name,
                    connections_max = reactor.connections_max(),
                    "the maximum number of connections is open; new ones wait until one ends"
                );
                is_logged = true;
            }
            runtime::sleep(ACCEPT_RETRY).await;
        }
        let accepted = listener.accept().await.and_then(|stream| {
            match serves {
                Serves::Rpc(kind) => {
                    let settings = ListenerSettings { kind, is_tls, is_plain };
                    accept_client(&reactor, stream, settings, &mut next_warning_ms)?
                }
                Serves::Peers if is_tls => accept_tls_peer(&reactor, stream),
                Serves::Peers => reactor.peers().accept(&reactor, Socket::new(stream), None),
            }
            Ok(())
        });
        match accepted {
            Ok(()) => {
                is_logged = false;
                // Yield, so that a long backlog does not starve the existing connections.
                count += 1;
                if count.is_multiple_of(ACCEPTS_PER_TURN) {
                    futures_lite::future::yield_now().await;
                }
                if serves != Serves::Peers && reactor.is_early() {
                    // Throttle: clients that are turned away reconnect immediately, in an endless loop.
                    runtime::sleep(EARLY_ACCEPT_PAUSE).await;
                }
            }
            Err(error) => {
                if !is_logged {
                    tracing::warn!(address = name, error = %error, "failed to accept");
                    is_logged = true;
                }
                // The usual cause is a lack of descriptors or memory, so an immediate retry would spin.
                runtime::sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

/// Assigns a client's socket to the main thread or to an I/O worker, or closes it.
fn accept_client(
    reactor: &Reactor,
    stream: net::Stream,
    settings: ListenerSettings,
    next_warning_ms: &mut u64,
) -> std::io::Result<()> {
    let is_metrics = settings.kind == ListenerKind::Metrics;
    let host = socket::remote(&stream).map(|it| it.ip());
    let guard = reactor.hosts.admit((host, is_metrics), reactor.connections_max());
    if guard.is_none() {
        // If the socket stayed in the listener's queue, it would hold up those of other hosts.
        let now_ms = reactor.clock().now_ms();
        if now_ms >= *next_warning_ms {
            *next_warning_ms = now_ms + WARNING_INTERVAL_MS;
            tracing::warn!(
                client = host.map(tracing::field::display),
                connections_max = reactor.connections_max(),
                "the maximum number of connections is open for hosts with many; their new ones are closed"
            );
        }
    } else if reactor.workers.is_empty() || is_metrics {
        // Health probes and metrics must not queue behind an I/O worker's load.
        reactor.clients.accept(stream, settings, Counted::new(None, guard));
    } else {
        reactor.workers.accept(stream.into_fd()?, settings, guard);
    }
    Ok(())
}

/// Runs the handshake on a connection accepted by a TLS peer listener, then starts serving it.
fn accept_tls_peer(reactor: &Rc<Reactor>, stream: net::Stream) {
    let reactor = reactor.clone();
    // The handshake gets its own task, so that a silent peer cannot block the accept loop.
    let handshake = async move {
        let socket = Socket::new(stream);
        if let Some(session) = reactor.tls().handshake_with_peer(reactor.clock(), &socket).await {
            reactor.peers().accept(&reactor, socket, Some(session));
        }
    };
    runtime::spawn(handshake).detach();
}
