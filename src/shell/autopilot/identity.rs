//! Fills in the name and the URLs that differ between members with the same flags.

use core::net::{IpAddr, SocketAddr};

use crate::config::{Address, Config, Peer, SelfManaged, Url};
use crate::shell::network::default_host::default_host;

pub fn fill_in(config: &mut Config, managed: &SelfManaged) -> Result<(), String> {
    let host_name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let host_name = host_name.trim();
    if managed.uses_host_name {
        if host_name.is_empty() {
            return Err("this machine has no host name; give --name".to_owned());
        }
        host_name.clone_into(&mut config.name);
    }
    // A name in the list is more likely to be in the certificates than an address.
    let mut listed = managed.peers.iter().filter_map(|peer| match peer {
        Peer::Url(url) => Some(url.host()),
        Peer::Name(_) => None,
    });
    let listed =
        listed.find(|host| *host == host_name || host.split('.').next() == Some(host_name));
    for (flag, urls) in [
        ("advertise-client-urls", &mut config.advertise_client_urls),
        ("initial-advertise-peer-urls", &mut config.initial_advertise_peer_urls),
    ] {
        for url in urls {
            let Address::Tcp { host, port } = &url.address else { continue };
            if !host.parse().is_ok_and(|address: IpAddr| address.is_unspecified()) {
                continue;
            }
            let by_address = || Some(SocketAddr::new(default_host()?, *port).to_string());
            let authority = listed.map(|host| format!("{host}:{port}")).or_else(by_address);
            let authority =
                authority.ok_or(format!("this machine has no default route; give --{flag}"))?;
            *url = Url::parse(&format!(
                "{}://{authority}",
                if url.is_tls() { "https" } else { "http" }
            ))?;
        }
    }
    Ok(())
}
