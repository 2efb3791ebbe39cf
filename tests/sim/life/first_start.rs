//! The first start of a host with etcd's flags, and that of an emptied host with its old flags.

use ringd::internals::bootstrap::{self, Flags};
use ringd::peer::Listing;

use crate::random::Random;
use crate::world::World;

impl World {
    /// The member list of the peer that responds first to the host `id`. The peers in its flags come before others.
    fn listing_for(&self, id: u64) -> Option<Listing> {
        let is_linked = |to: u64| {
            let is_cut = [(id, to), (to, id)].iter().any(|link| self.net.cut.contains(link));
            !is_cut && !self.net.silent.contains(&to) && !self.members[&to].is_stray
        };
        let is_named = |to: u64| {
            let mut named = self.members[&id].initial.0.members();
            named.any(|it| it.peer_urls.contains(&self.members[&to].url))
        };
        let (linked, mut random) =
            (self.nodes().filter(|(to, _)| is_linked(*to)), Random::new(self.now_us));
        let (_, node) = linked.min_by_key(|(to, _)| (!is_named(*to), random.next_u64()))?;
        let cluster = &node.applier.cluster;
        let members = cluster.members().cloned().collect();
        Some(Listing { cluster: cluster.id, member: node.raft().id(), members })
    }

    /// Asks the peers as production does. An error is what the process prints, or empty if nobody starts it yet.
    pub fn begin_first_start(&mut self, id: u64) -> Result<(), String> {
        let (listing, host) = (self.listing_for(id), &self.members[&id]);
        let ((cluster, member_id, joins), own) = (host.initial.clone(), [host.url.clone()]);
        let listed = || listing.iter().flat_map(|it| &it.members);
        let has_run = listed()
            .filter(|it| if joins { it.peer_urls == own } else { it.id == member_id })
            .any(|it| !it.client_urls.is_empty());
        // No member can tell this start from a first one, so it may fork the history.
        let is_unnoticed = host.is_emptied && !has_run;
        let is_all_lost = self.is_healed
            && self.members.values().all(|it| it.is_stray || it.is_emptied || !it.has_data);
        if is_unnoticed && !host.starts_unnoticed && !is_all_lost {
            return Err(String::new());
        }
        // A person who adds a member copies the current list into its flags.
        let members: Vec<_> = listed().map(|it| (it.name.clone(), it.peer_urls.clone())).collect();
        let flags = match joins {
            true => Flags::Existing { members: &members, own: &own, tests: &[&|a, b| a == b] },
            false => Flags::New { cluster, member_id },
        };
        let result = bootstrap::membership(flags, true, || listing);
        if has_run {
            self.require_that(result.is_err(), format_args!("emptied host {id} starts again"));
            self.count("emptied members that were refused");
        }
        let initial = result?;
        self.member(id).initial = (initial.cluster, initial.member_id, initial.joins);
        if is_unnoticed {
            self.note(id, "starts empty with its old flags");
            self.life.injected.may_have_forked = true;
        }
        Ok(())
    }
}
