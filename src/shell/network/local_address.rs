//! Source address of connections to other members. With etcd's feature gate `SetMemberLocalAddr`, this is the member's
//! advertised address, so that the peers' firewalls and certificate checks recognize it.

use std::io;
use std::net::{IpAddr, SocketAddr};

use socket2::Socket;

use crate::config::{Address, Config, Url};

/// The source IP address for connections to other members. It comes from the advertised peer URLs if the feature gate
/// `SetMemberLocalAddr` is on. `None` lets the kernel choose.
pub fn of(config: &Config) -> Option<IpAddr> {
    let advertised = &config.initial_advertise_peer_urls;
    config.gates.set_member_local_addr.then(|| among(advertised)).flatten()
}

/// Returns the source IP address for connections to other members, like [`of`], and logs it.
pub fn announce(config: &Config) -> Option<IpAddr> {
    let local = of(config);
    match local {
        Some(local) => tracing::info!(%local, "connecting to other members from this address"),
        None if config.gates.set_member_local_addr => tracing::warn!(
            "--feature-gates SetMemberLocalAddr has no effect: --initial-advertise-peer-urls has no address of this host"
        ),
        None => {}
    }
    local
}

/// The first advertised IP address that is neither loopback nor a wildcard. Host names are not resolved.
fn among(advertised: &[Url]) -> Option<IpAddr> {
    let address = |url: &Url| match &url.address {
        Address::Tcp { host, .. } => host.parse::<IpAddr>().ok(),
        Address::Unix { .. } => None,
    };
    let mut addresses = advertised.iter().filter_map(address);
    addresses.find(|address| !address.is_loopback() && !address.is_unspecified())
}

/// Binds `socket` to the source address `local`, before it connects to `remote`. Leaves the socket unbound if one
/// address is IPv4 and the other IPv6, or if no interface has the address `local`, as behind a NAT.
pub fn bind(socket: &Socket, local: Option<IpAddr>, remote: SocketAddr) -> io::Result<()> {
    let Some(local) = local.filter(|local| local.is_ipv4() == remote.is_ipv4()) else {
        return Ok(());
    };
    match socket.bind(&SocketAddr::new(local, 0).into()) {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => Ok(()),
        bound => bound,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_address_is_the_first_routable_advertised_ip() {
        let among = |urls: &[&str]| {
            let urls: Vec<_> = urls.iter().map(|url| Url::parse(url).unwrap()).collect();
            among(&urls).map(|address| address.to_string())
        };
        assert_eq!(among(&["http://localhost:2380", "http://127.0.0.1:2380"]), None);
        assert_eq!(among(&["http://0.0.0.0:2380", "http://[::]:2380", "unix:/run/m1"]), None);
        let urls = ["http://m1.example:2380", "http://127.0.0.1:1", "https://10.0.0.1:2380"];
        assert_eq!(among(&urls), Some("10.0.0.1".to_owned()));
        let urls = ["https://[2001:db8::1]:2380", "https://10.0.0.1:2380"];
        assert_eq!(among(&urls), Some("2001:db8::1".to_owned()));
    }
}
