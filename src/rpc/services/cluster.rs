//! `etcdserverpb.Cluster`: lists and changes members. Also `MoveLeader` of the Maintenance service.

use bytes::Bytes;

use crate::membership::{self, Change};
use crate::proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest,
    MoveLeaderResponse,
};
use crate::raft::NodeId;
use crate::rpc::Core;
use crate::rpc::access::Credentials;
use crate::rpc::encode::{Message, decode};
use crate::rpc::error::{self, RpcError};
use crate::rpc::reads::Read;
use crate::rpc::transport::connection::{Caller, Connections};
use crate::rpc::unary::{AfterApply, UnaryResult, attempt};

impl Core {
    pub(crate) fn member_list(&mut self, caller: Caller, message: Bytes) -> UnaryResult {
        let request: MemberListRequest = attempt!(decode(message));
        if !request.linearizable {
            return UnaryResult::Now(self.member_list_now());
        }
        self.read_later(Read::MemberList(caller))
    }

    /// Builds a `MemberListResponse`, whose header has no revision. The responses to MemberRemove, MemberUpdate and
    /// MemberPromote have the same encoding.
    pub(crate) fn member_list_now(&mut self) -> Result<Message, RpcError> {
        let response = MemberListResponse { header: None, members: self.members() };
        Ok(Message::new(&self.header(0), &prost::Message::encode_to_vec(&response)))
    }

    fn members(&self) -> Vec<Member> {
        let members = self.node.applier.cluster.members().map(|member| Member {
            id: member.id,
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            client_urls: member.client_urls.clone(),
            is_learner: member.is_learner,
        });
        members.collect()
    }

    /// An etcd member panics when it applies a URL that it cannot parse. Without such members, the laxer rule of earlier
    /// releases holds.
    fn new_peer_urls(&self, urls: &[String]) -> Result<Vec<String>, RpcError> {
        let urls = peer_urls(urls)?;
        let is_safe =
            !self.node.may_have_etcd_members() || urls.iter().all(|url| is_url_for_etcd(url));
        is_safe.then_some(urls).ok_or(error::BAD_MEMBER_URLS)
    }

    pub(crate) fn member_add(
        &mut self,
        credentials: &Credentials,
        caller: Caller,
        message: Bytes,
    ) -> UnaryResult {
        let request: MemberAddRequest = attempt!(decode(message));
        let peer_urls = attempt!(self.new_peer_urls(&request.peer_urls));
        let unix_s = self.unix_ms() / 1000;
        // etcd does not use the cluster token for this ID.
        let id = membership::member_id(&peer_urls, "", Some(unix_s));
        let is_learner = request.is_learner;
        let member = membership::Member { id, peer_urls, is_learner, ..Default::default() };
        let change = Change::Add(member);
        let cluster = &self.node.applier.cluster;
        let learners = cluster.members().filter(|member| member.is_learner).count();
        // Other errors of the change take precedence over the learner limit.
        if is_learner && learners >= self.options.max_learners && cluster.check(&change).is_ok() {
            return error::TOO_MANY_LEARNERS.into();
        }
        // The change cannot succeed, so fail now instead of after the request timeout.
        if self.node.is_cut_off() {
            return error::UNHEALTHY.into();
        }
        self.propose_change(credentials, caller, change, AfterApply::MemberAdded(id))
    }

    pub(crate) fn member_remove(
        &mut self,
        credentials: &Credentials,
        caller: Caller,
        message: Bytes,
    ) -> UnaryResult {
        let request: MemberRemoveRequest = attempt!(decode(message));
        self.propose_change(credentials, caller, Change::Remove(request.id), AfterApply::Members)
    }

    pub(crate) fn member_update(
        &mut self,
        credentials: &Credentials,
        caller: Caller,
        message: Bytes,
    ) -> UnaryResult {
        let request: MemberUpdateRequest = attempt!(decode(message));
        let peer_urls = attempt!(self.new_peer_urls(&request.peer_urls));
        let change = Change::UpdatePeerUrls { id: request.id, peer_urls };
        self.propose_change(credentials, caller, change, AfterApply::Members)
    }

    pub(crate) fn member_promote(
        &mut self,
        credentials: &Credentials,
        caller: Caller,
        message: Bytes,
    ) -> UnaryResult {
        let request: MemberPromoteRequest = attempt!(decode(message));
        self.propose_change(credentials, caller, Change::Promote(request.id), AfterApply::Members)
    }

    fn propose_change(
        &mut self,
        credentials: &Credentials,
        caller: Caller,
        change: Change,
        then: AfterApply,
    ) -> UnaryResult {
        // No member has the ID 0. Raft would reject it too, but with a misleading error.
        if matches!(
            change,
            Change::Remove(0) | Change::Promote(0) | Change::UpdatePeerUrls { id: 0, .. }
        ) {
            return error::MEMBER_NOT_FOUND.into();
        }
        // An etcd leader needs the client's token to authorize a promotion.
        let token = credentials.token.as_deref().unwrap_or_default();
        let proposed = self.node.propose_change_for(token, change);
        if let (Ok(id), Some(client)) = (&proposed, &credentials.client) {
            // The entry of a change has no user.
            let mut origin = crate::audit::Fields::default();
            origin.text("user", &*client.user).extend(&client.origin);
            self.node.note_origin(*id, origin.into());
        }
        self.await_outcome(proposed, caller, then)
    }

    pub(crate) fn member_added(&mut self, id: u64) -> Result<Message, RpcError> {
        let members = self.members();
        let member = members.iter().find(|member| member.id == id).cloned();
        let response = MemberAddResponse { header: None, member, members };
        Ok(Message::new(&self.header(0), &prost::Message::encode_to_vec(&response)))
    }

    /// Starts a leadership transfer. The call gets its response when the target has become leader.
    pub(crate) fn move_leader(&mut self, caller: Caller, message: Bytes) -> UnaryResult {
        let request: MoveLeaderRequest = attempt!(decode(message));
        if !self.node.raft().is_leader() {
            return error::NOT_LEADER.into();
        }
        let to = NodeId(request.target_id);
        if self.node.transfer_leadership(to).is_err() {
            return error::BAD_TRANSFEREE.into();
        }
        self.maintenance.transfers.push((caller, to));
        UnaryResult::Later
    }

    pub(crate) fn finish_transfers(&mut self, connections: &mut Connections) {
        let leader = self.node.raft().leader();
        let done = self.maintenance.transfers.extract_if(.., |(_, to)| Some(*to) == leader);
        for (caller, _) in done.collect::<Vec<_>>() {
            // This response has no header.
            self.reply(connections, caller, Ok(Message::of(&MoveLeaderResponse::default())));
        }
    }
}

/// Validates and sorts peer URLs as etcd does: there must be at least one, and each needs a scheme and an address.
pub(crate) fn peer_urls(urls: &[String]) -> Result<Vec<String>, RpcError> {
    let mut urls: Vec<String> = urls.iter().map(|url| url.trim().to_owned()).collect();
    if urls.is_empty() || !urls.iter().all(|url| is_peer_url(url)) {
        return Err(error::BAD_MEMBER_URLS);
    }
    urls.sort_unstable();
    Ok(urls)
}

fn is_peer_url(url: &str) -> bool {
    match url.split_once("://") {
        Some(("http" | "https", address)) => address
            .rsplit_once(':')
            .is_some_and(|(host, port)| !host.contains('/') && port.parse::<u16>().is_ok()),
        Some(("unix" | "unixs", path)) => !path.is_empty(),
        _ => false,
    }
}

/// Whether a peer URL has only the plain forms that every release of etcd parses.
fn is_url_for_etcd(url: &str) -> bool {
    let has_only = |text: &str, others: &str| {
        text.chars()
            .all(|it| it.is_ascii_alphanumeric() || "-._~".contains(it) || others.contains(it))
    };
    let rest = url.split_once("://").map_or("", |(_, rest)| rest);
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let (login, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let is_host = match host.strip_prefix('[').and_then(|it| it.strip_suffix(']')) {
        Some(inner) => {
            let (address, zone) = inner.split_once("%25").unwrap_or((inner, "none"));
            address.parse::<core::net::Ipv6Addr>().is_ok() && !zone.is_empty() && has_only(zone, "")
        }
        None => has_only(host, ""),
    };
    is_host
        && has_only(login, ":")
        && port.bytes().all(|it| it.is_ascii_digit())
        && has_only(path, "/@:+=")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_are_validated_and_sorted() {
        let of = |urls: &[&str]| {
            let urls: Vec<String> = urls.iter().map(|url| (*url).to_owned()).collect();
            peer_urls(&urls).ok()
        };
        assert_eq!(
            of(&["http://b:2380", " http://a:2380"]),
            Some(vec!["http://a:2380".to_owned(), "http://b:2380".to_owned()])
        );
        assert_eq!(of(&["https://[::1]:2380"]), Some(vec!["https://[::1]:2380".to_owned()]));
        assert!(of(&["unix://socket:1"]).is_some());
        for bad in [&[][..], &["a:2380"], &["ftp://a:1"], &["http://a"], &["http://a:1/path"]] {
            assert_eq!(of(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn only_plain_urls_are_given_to_etcd_members() {
        for good in [
            "http://me:pw@a:1",
            "https://[fe80::1%25eth0]:1",
            "unix://a.sock:1",
            "unix:///run/etcd@a/p",
        ] {
            assert!(is_url_for_etcd(good), "{good}");
        }
        for bad in [
            "http://${HOST}:1",
            "http://[x]@a:1",
            "http://a b:1",
            "http://::1:2",
            "http://a:+1",
            "http://[fe80::1%25]:1",
            "unix://localhost:$PORT",
            "unix:///run/etcd-%i/p",
            "unix://[x",
        ] {
            assert!(!is_url_for_etcd(bad), "{bad}");
        }
    }
}
