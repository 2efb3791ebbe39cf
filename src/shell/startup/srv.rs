//! Discovers a new cluster's members through DNS (`--discovery-srv`). The SRV records of `_etcd-server-ssl._tcp` and
//! `_etcd-server._tcp` list their peer addresses.
//!
//! The standard library can only resolve addresses, so this file queries the name servers itself (RFC 1035, RFC 2782):
//! over UDP, and over TCP if the response is truncated. It uses blocking sockets, before the event loop starts.
//! Responses may be malformed.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::time::{Duration, Instant};

use simple_dns::rdata::{RData, SRV};
use simple_dns::{CLASS, Label, Name, Packet, PacketFlag, Question, RCODE, TYPE, header_buffer};

use crate::config::{Address, Config, Url};
use crate::shell::client::socket::Timed;
use crate::shell::disk::files;

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Maximum number of name servers that are taken from `/etc/resolv.conf`, the same limit as in resolv.conf(5).
const SERVERS_MAX: usize = 3;
const TRIES: usize = 2;
/// The response code NXDOMAIN.
const NO_SUCH_NAME: u16 = 3;
const TIMEOUT: Duration = Duration::from_secs(3);

/// An SRV record: the host and port of one member.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Record {
    priority: u16,
    port: u16,
    target: String,
}

/// Builds an `--initial-cluster` value from the DNS SRV records of `domain`. The record that resolves to this member's
/// advertised peer address gets its `--name`. The other members are named 0, 1, 2 and so on.
pub fn initial_cluster(config: &Config, domain: &str) -> Result<String, String> {
    let servers = name_servers(&fs::read_to_string(RESOLV_CONF).unwrap_or_default());
    let look_up = |name: &str| look_up(&servers, name);
    let suffix = match config.discovery_srv_name.as_str() {
        "" => String::new(),
        name => format!("-{name}"),
    };
    let mut pairs = Vec::new();
    let mut errors = Vec::new();
    for (scheme, service) in [("https", "etcd-server-ssl"), ("http", "etcd-server")] {
        // A cluster usually publishes only one of the two services, so a failed lookup matters only if both fail.
        match look_up(&format!("_{service}{suffix}._tcp.{domain}")) {
            Ok(records) => pairs.extend(members(config, scheme, &records)?),
            Err(error) => errors.push(format!("_{service}{suffix}: {error}")),
        }
    }
    for pair in &pairs {
        tracing::info!(node = pair, "got bootstrap from DNS for etcd-server");
    }
    if pairs.is_empty() {
        let errors = errors.join("; ");
        return Err(format!("error querying DNS SRV records of {domain}: {errors}"));
    }
    if !pairs.iter().any(|pair| pair.split_once('=').is_some_and(|(name, _)| name == config.name)) {
        return Err(format!("cannot find local etcd member {:?} in SRV records", config.name));
    }
    Ok(pairs.join(","))
}

/// Looks up a cluster's client endpoints in SRV records, for `ringd ctl --discovery-srv`.
pub fn client_endpoints(domain: &str, service_name: &str) -> Result<Vec<String>, String> {
    let servers = name_servers(&fs::read_to_string(RESOLV_CONF).unwrap_or_default());
    let suffix = match service_name {
        "" => String::new(),
        name => format!("-{name}"),
    };
    let (mut endpoints, mut errors) = (Vec::new(), Vec::new());
    for (scheme, service) in [("https", "etcd-client-ssl"), ("http", "etcd-client")] {
        let name = format!("_{service}{suffix}._tcp.{domain}");
        match look_up(&servers, &name) {
            Ok(records) => endpoints.extend(
                records
                    .iter()
                    .map(|record| format!("{scheme}://{}:{}", record.target, record.port)),
            ),
            Err(error) => errors.push(format!("{name}: {error}")),
        }
    }
    match endpoints.is_empty() {
        true => Err(format!("dns lookup errors: {}", errors.join(" and "))),
        false => Ok(endpoints),
    }
}

fn members(config: &Config, scheme: &str, records: &[Record]) -> Result<Vec<String>, String> {
    let own: Vec<(SocketAddr, &Url)> = config
        .initial_advertise_peer_urls
        .iter()
        .filter_map(|url| match &url.address {
            Address::Tcp { host, port } => Some((resolve(host, *port)?, url)),
            Address::Unix { .. } => None,
        })
        .collect();
    let mut pairs = Vec::new();
    let mut others = 0;
    for Record { port, target, .. } in records {
        let Some(address) = resolve(target, *port) else { continue };
        let url = format!("{scheme}://{target}:{port}");
        let is_own = own.iter().find(|(own, _)| *own == address);
        match is_own {
            Some((_, own)) if !own.as_str().starts_with(&format!("{scheme}://")) => {
                return Err(format!(
                    "bootstrap at {url} from DNS has scheme mismatch with expected peer {own}"
                ));
            }
            Some(_) => pairs.push(format!("{}={url}", config.name)),
            None => {
                // A member's ID does not depend on its name, so a number will do until the member publishes its own.
                pairs.push(format!("{others}={url}"));
                others += 1;
            }
        }
    }
    Ok(pairs)
}

fn resolve(host: &str, port: u16) -> Option<SocketAddr> {
    (host, port).to_socket_addrs().ok()?.next()
}

fn name_servers(conf: &str) -> Vec<SocketAddr> {
    let named = conf.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let address = (words.next()? == "nameserver").then(|| words.next())??;
        Some(SocketAddr::new(address.parse::<IpAddr>().ok()?, 53))
    });
    let servers: Vec<_> = named.take(SERVERS_MAX).collect();
    // The default of resolv.conf(5).
    if servers.is_empty() { vec![SocketAddr::from(([127, 0, 0, 1], 53))] } else { servers }
}

fn look_up(servers: &[SocketAddr], name: &str) -> Result<Vec<Record>, String> {
    let mut last = "no name server is configured".to_owned();
    for server in servers.iter().cycle().take(servers.len() * TRIES) {
        match ask(*server, name) {
            Ok(Ok(records)) if !records.is_empty() => return Ok(records),
            Ok(Ok(_)) => return Err("no records found".to_owned()),
            Ok(Err(code)) => {
                last = format!("the name server {server} answers with code {code}");
                // Any other code is a failure of this server, and the next one may know the name.
                if code == NO_SUCH_NAME {
                    break;
                }
            }
            Err(error) => last = format!("the name server {server}: {error}"),
        }
    }
    Err(last)
}

/// Queries one name server for the SRV records of `name`. The inner error is the server's response code (RCODE).
fn ask(server: SocketAddr, name: &str) -> io::Result<Result<Vec<Record>, u16>> {
    // A random ID makes a forged response unlikely to be accepted.
    let id = u16::from_be_bytes(files::random()?);
    let query = query(id, name).ok_or_else(|| io::Error::other("no name for DNS"))?;
    let any: SocketAddr =
        if server.is_ipv4() { ([0, 0, 0, 0], 0).into() } else { ([0_u16; 8], 0).into() };
    let socket = UdpSocket::bind(any)?;
    // On a connected socket, the kernel drops datagrams from other senders.
    socket.connect(server)?;
    socket.send(&query)?;
    let mut socket = Timed { socket, deadline: Instant::now() + TIMEOUT };
    let mut response = vec![0; 4096];
    let malformed = || io::Error::other("a malformed answer");
    loop {
        let len = socket.read(&mut response)?;
        let response = &response[..len];
        // Ignore responses to other queries.
        if header_buffer::id(response).ok() != Some(id) {
            continue;
        }
        if header_buffer::has_flags(response, PacketFlag::TRUNCATION).unwrap_or(false) {
            break;
        }
        return parse(response).ok_or_else(malformed);
    }
    let socket = TcpStream::connect_timeout(&server, TIMEOUT)?;
    let mut stream = Timed { socket, deadline: Instant::now() + TIMEOUT };
    // Over TCP, each message is preceded by its length (RFC 1035, section 4.2.2).
    stream.write_all(&[&(query.len() as u16).to_be_bytes()[..], &query].concat())?;
    let mut len = [0; 2];
    stream.read_exact(&mut len)?;
    let mut response = vec![0; usize::from(u16::from_be_bytes(len))];
    stream.read_exact(&mut response)?;
    parse(&response).ok_or_else(malformed)
}

/// Encodes a query for the SRV records of `name`. Returns `None` if the name is invalid.
fn query(id: u16, name: &str) -> Option<Vec<u8>> {
    // `Name::new` would skip empty labels, and so look up another name.
    let labels = name.trim_end_matches('.').split('.').map(|label| Label::new(label.as_bytes()));
    let name = Name::new_with_labels(&labels.collect::<Result<Vec<_>, _>>().ok()?);
    let mut packet = Packet::new_query(id);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    packet.questions.push(Question::new(name, TYPE::SRV.into(), CLASS::IN.into(), false));
    packet.build_bytes_vec().ok()
}

/// Decodes a response into its SRV records, sorted by priority, or its error code (RCODE). Returns `None` if it is
/// malformed.
fn parse(response: &[u8]) -> Option<Result<Vec<Record>, u16>> {
    // Read the code from the header alone, because an error response may have an incomplete body.
    let code = header_buffer::rcode(response).ok()?;
    if code != RCODE::NoError {
        return Some(Err(code.into()));
    }
    let mut records = Vec::new();
    for answer in Packet::parse(response).ok()?.answers {
        if let RData::SRV(SRV { priority, port, target, .. }) = answer.rdata {
            records.push(Record { priority, port, target: target.to_string() });
        }
    }
    // Name servers rotate their records. Sorting gives all members the same order.
    records.sort();
    Some(Ok(records))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Command;

    const TYPE_SRV: u16 = 33;
    const CLASS_IN: u16 = 1;

    /// Builds a response with compressed names, as real name servers do.
    fn response(query: &[u8], records: &[(u16, u16, &str)]) -> Vec<u8> {
        let mut out = query.to_vec();
        out[2] = 0x81;
        out[7] = records.len() as u8;
        for (priority, port, target) in records {
            let mut data = [priority.to_be_bytes(), [0, 0], port.to_be_bytes()].concat();
            for label in target.split('.') {
                data.push(label.len() as u8);
                data.extend_from_slice(label.as_bytes());
            }
            data.push(0);
            out.extend([0xc0, 12]);
            out.extend(TYPE_SRV.to_be_bytes());
            out.extend(CLASS_IN.to_be_bytes());
            out.extend([0, 0, 0, 9]);
            out.extend((data.len() as u16).to_be_bytes());
            out.extend(data);
        }
        out
    }

    #[test]
    fn query_has_the_wire_format_of_rfc_1035() {
        let expected = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x02_a\x04_tcp\x01b\0\0\x21\0\x01";
        for name in ["_a._tcp.b", "_a._tcp.b."] {
            assert_eq!(query(7, name).unwrap(), expected);
        }
        for invalid in ["", "a..b", &"a".repeat(64)] {
            assert_eq!(query(7, invalid), None, "{invalid}");
        }
    }

    #[test]
    fn srv_lookup_returns_records_sorted_by_priority() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        let serving = std::thread::spawn(move || {
            let mut bytes = [0; 512];
            let (len, from) = server.recv_from(&mut bytes).unwrap();
            let records = [(2, 2380, "b.example"), (1, 2381, "a.example")];
            // A response to another query arrives first.
            let mut other = response(&bytes[..len], &[]);
            other[0] ^= 1;
            server.send_to(&other, from).unwrap();
            server.send_to(&response(&bytes[..len], &records), from).unwrap();
        });
        let records = look_up(&[address], "_etcd-server._tcp.example").unwrap();
        let found: Vec<_> =
            records.iter().map(|record| (record.target.as_str(), record.port)).collect();
        assert_eq!(found, [("a.example", 2381), ("b.example", 2380)]);
        serving.join().unwrap();
    }

    #[test]
    fn srv_lookup_asks_the_next_name_server_after_a_server_failure() {
        let [failing, working] = [Some(2), None].map(|code| {
            let server = UdpSocket::bind("127.0.0.1:0").unwrap();
            let address = server.local_addr().unwrap();
            std::thread::spawn(move || {
                let mut bytes = [0; 512];
                let (len, from) = server.recv_from(&mut bytes).unwrap();
                let mut out = response(&bytes[..len], &[(1, 2380, "a.example")]);
                out[3] |= code.unwrap_or(0);
                server.send_to(&out, from).unwrap();
            });
            address
        });
        let records = look_up(&[failing, working], "_etcd-server._tcp.example").unwrap();
        assert_eq!(records[0].target, "a.example");
    }

    #[test]
    fn srv_discovery_gives_other_members_numbers_as_names() {
        let args = [
            "--name=me",
            "--initial-advertise-peer-urls=http://127.0.0.1:2380",
            "--discovery-srv=example",
        ];
        let env = std::iter::empty::<(&str, &str)>();
        let Ok(Command::Run(config)) = Config::parse(args, env) else { panic!("not taken") };
        let record = |port, target: &str| Record { priority: 0, port, target: target.to_owned() };
        let records =
            [record(2381, "127.0.0.1"), record(2380, "127.0.0.1"), record(1, "127.0.0.2")];
        assert_eq!(
            members(&config, "http", &records).unwrap(),
            ["0=http://127.0.0.1:2381", "me=http://127.0.0.1:2380", "1=http://127.0.0.2:1"]
        );
        let mismatch = members(&config, "https", &records).unwrap_err();
        assert!(mismatch.contains("scheme mismatch"), "{mismatch}");
    }

    #[test]
    fn malformed_dns_response_never_panics_or_hangs() {
        let query = query(7, "_etcd-server._tcp.example").unwrap();
        let whole = response(&query, &[(1, 2380, "a.example"), (1, 2380, "b.example")]);
        assert_eq!(parse(&whole).unwrap().unwrap().len(), 2);
        for len in 0..whole.len() {
            assert!(parse(&whole[..len]).is_none_or(|records| records.is_ok()));
        }
        for at in 0..whole.len() {
            for value in [0, 1, 63, 64, 0x81, 0xc0, 0xff] {
                let mut bytes = whole.clone();
                bytes[at] = value;
                let _ = parse(&bytes);
            }
        }
        // A name that points at itself.
        let mut looped = whole;
        let at = query.len();
        looped[at..at + 2].copy_from_slice(&(0xc000 | at as u16).to_be_bytes());
        assert_eq!(parse(&looped), None);
        let refused = [&[0, 7, 0x81, 3][..], &[0; 8]].concat();
        assert_eq!(parse(&refused), Some(Err(3)));
    }

    #[test]
    fn name_servers_are_read_from_resolv_conf() {
        let conf =
            "# a comment\nsearch example\nnameserver 10.0.0.1\nnameserver ::1\nnameserver x\n";
        let servers: Vec<_> = name_servers(conf).iter().map(SocketAddr::to_string).collect();
        assert_eq!(servers, ["10.0.0.1:53", "[::1]:53"]);
        assert_eq!(name_servers("")[0].to_string(), "127.0.0.1:53");
    }
}
