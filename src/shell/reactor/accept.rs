//! The accept loops. They run on the main thread and hand each new connection to the clients or the peers.

use super::Core;
use crate::shell::fatal;
use crate::shell::limits::{ACCEPT_RETRY, EARLY_ACCEPT_PAUSE};
use crate::shell::network::clients::Door;
use crate::shell::network::listener::{Bound, Serves};
use crate::shell::network::socket::Socket;
use crate::shell::runtime::{self, net};
use std::rc::Rc;

/// Runs the accept loop of one listener forever. Dropping the future closes the socket.
pub async fn accept_all(core: Rc<Core>, bound: Bound) {
    let Bound { serves, name, is_tls, is_plain, socket } = bound;
    let listener = match net::Listener::new(socket) {
        Ok(listener) => listener,
        Err(error) => fatal::socket(&name, &error),
    };
    let mut is_logged = false;
    loop {
        while serves != Serves::Peers && !core.has_room() {
            if !is_logged {
                tracing::warn!(
                    address = name,
                    connections_max = core.connections_max(),
                    "the maximum number of connections is open; new ones wait until one ends"
                );
                is_logged = true;
            }
            runtime::sleep(ACCEPT_RETRY).await;
        }
        let accepted = listener.accept().await.and_then(|stream| {
            match serves {
                Serves::Rpc(kind) => core.accept(stream, Door { kind, is_tls, is_plain })?,
                Serves::Peers if is_tls => accept_tls_peer(&core, stream),
                Serves::Peers => core.peers().accept(&core, Socket::new(stream), None),
            }
            Ok(())
        });
        match accepted {
            Ok(()) => {
                is_logged = false;
                // Yield, so that a long backlog does not starve the existing connections.
                futures_lite::future::yield_now().await;
                if serves != Serves::Peers && core.is_early() {
                    // Throttle: clients that are turned away reconnect immediately, in an endless loop.
                    runtime::sleep(EARLY_ACCEPT_PAUSE).await;
                }
            }
            Err(error) => {
                if !is_logged {
                    tracing::warn!(address = name, error = %error, "failed to accept");
                    is_logged = true;
                }
                runtime::sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

/// Runs the handshake on a connection accepted by a TLS peer listener, then starts serving it.
fn accept_tls_peer(core: &Rc<Core>, stream: net::Stream) {
    let core = core.clone();
    let handshake = async move {
        let socket = Socket::new(stream);
        if let Some(session) = core.tls().handshake_with_peer(core.clock(), &socket).await {
            core.peers().accept(&core, socket, Some(session));
        }
    };
    runtime::spawn(handshake).detach();
}
