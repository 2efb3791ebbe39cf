//! The accept loops. They run on the main thread and hand each new connection to the clients or the peers.

use super::Reactor;
use crate::shell::fatal;
use crate::shell::limits::{ACCEPT_RETRY, EARLY_ACCEPT_PAUSE};
use crate::shell::network::clients::ListenerSettings;
use crate::shell::network::listener::{Bound, Serves};
use crate::shell::network::socket::Socket;
use crate::shell::runtime::{self, net};
use std::rc::Rc;

/// Runs the accept loop of one listener forever. Dropping the future closes the socket.
pub async fn accept_all(reactor: Rc<Reactor>, bound: Bound) {
    let Bound { serves, name, is_tls, is_plain, socket } = bound;
    let listener = match net::Listener::new(socket) {
        Ok(listener) => listener,
        Err(error) => fatal::socket(&name, &error),
    };
    let mut is_logged = false;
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
                    reactor.accept(stream, ListenerSettings { kind, is_tls, is_plain })?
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
                futures_lite::future::yield_now().await;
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
