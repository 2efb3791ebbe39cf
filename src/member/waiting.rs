//! A process that is no member. It exchanges reports with its peers in rounds, until it may join or found a cluster.
//!
//! After each round, the driver calls [`Waiting::decide`]. If that returns a [`Plan`], the driver carries it out, which
//! may take long. Requests of peers are served meanwhile.

use super::failure::Failure;
use super::founding::{self, Founded};
use super::life::{Cause, End, Life};
use super::open;
use super::serving::Round;
use super::settings::Settings;
use super::volume::{File, Joining, KnownPeers, Space, Volume, read_joining};
use crate::apply::terms::{Committed, KeptTerms};
use crate::apply::{self, Applier};
use crate::autopilot::restore::{BackupEnd, Moment, Restore};
use crate::autopilot::{
    self, Decision, FORCED, FRESH_MS, Former, Joiner, Report, Response, State, name_order,
};
use crate::membership::Cluster;
use crate::mutants::{self, OldRule};
use crate::node::StopReason;
use crate::redact;

/// With etcd's flags, a process exits after this time unless its repair has begun, as it would without repairs.
const REPAIR_TIMEOUT_MS: u64 = 30_000;
/// A retired member that is not replaced exits after this time, unless a leader has compared its terms earlier.
const COMPARISON_TIMEOUT_MS: u64 = 5_000;
/// The least and the greatest pause before a suspended member reads its data again. In between, the pauses double.
const READ_AGAIN_MS: (u64, u64) = (2_000, 60_000);
/// How long a suspended member reads its data again before it joins a forced cluster. Its old cluster may still need it.
const PASSING_DAMAGE_MS: u64 = 30_000;
/// A removed member asks its former peers for this long in each period. It pauses, because its requests hold up a founding
/// at their addresses.
const FORMER_PEERS_MS: u64 = 5_000;
const FORMER_PEERS_PERIOD_MS: u64 = 20_000;
/// A founder that refuses to found the cluster waits this long, so that the others hear its reason.
const REFUSAL_SHOWN_MS: u64 = 2_000;

/// Why a process waits.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Reason {
    Empty,
    Removed,
    Orphaned,
    Suspended {
        damage: String,
        waited_ms: u64,
    },
    /// The text says why, and what a person can do.
    Retired(String),
}

#[derive(Clone, Debug)]
pub enum Step {
    /// Begin another round after a pause.
    Wait,
    CarryOut(Plan),
    /// The volume has the data of a new member. Call [`Life::created`], and open it.
    Open,
    End(End),
}

/// Durable steps that follow from a round.
#[derive(Clone, Debug)]
pub struct Plan {
    action: Action,
    joining: Joining,
}

#[derive(Clone, Debug)]
enum Action {
    Join(Cluster),
    /// With the end of the backup that the other founders have agreed to.
    Found(Cluster, Option<BackupEnd>),
    NewId,
    GiveWay(Committed),
    ListBackup(Listing),
    Leave,
}

/// Why a founder looks at the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Listing {
    /// The first founder would restore it, and must see all that the others see.
    Compare,
    /// The first founder would found an empty cluster, which this one allows only without a backup.
    ExpectEmpty,
}

/// The result of a [`Plan`].
#[derive(Debug)]
pub struct Outcome(Result<Done, Failure>);

#[derive(Debug)]
enum Done {
    Created,
    NewId(u64),
    GaveWay(Committed),
    Listed(Option<BackupEnd>),
    Left,
    Postponed(String),
    Refused(String),
}

#[cfg_attr(test, derive(Clone, Debug))]
pub struct Waiting {
    reason: Reason,
    /// The name, URLs and size of this process.
    own: Report,
    joiner: Joiner,
    joining: Joining,
    has_data: bool,
    kept: Option<KeptTerms>,
    /// See [`Round::restore`].
    restore: Option<Restore>,
    /// The last peer whose restore and this one's prevent a founding, and when it asked.
    other_restore: Option<(String, u64)>,
    due_listing: Option<Listing>,
    /// When this founder has last looked at the backup.
    listed_ms: Option<u64>,
    /// Why the process does not ask for its own replacement, if it does not.
    obstacle: Option<String>,
    may_ask_for_successor: bool,
    began_ms: u64,
    /// The time from `began_ms` to the last decision.
    elapsed_ms: u64,
    /// When and with which error a founder exits that has refused to found the cluster.
    refusal: Option<(u64, String)>,
    status: String,
}

impl Waiting {
    /// Makes the ID durable with which this process asks to join, before any peer sees it.
    pub fn begin(
        life: &Life,
        reason: Reason,
        volume: &mut dyn Volume,
        now_ms: u64,
    ) -> Result<Waiting, Failure> {
        let Settings { node, peer_urls, size, .. } = &life.settings;
        let obstacle = obstacle(life, &reason, volume)?;
        let known = life.known_peers(volume)?;
        let joining = match obstacle {
            None => begin_joining(&node.name, &reason, known.clone().unwrap_or_default(), volume)?,
            Some(_) => {
                Joining { urls: known.clone().unwrap_or_default().urls, ..Joining::default() }
            }
        };
        let contents = volume.contents();
        let has_data = contents.has_data || contents.last_aside > 0;
        let (name, peer_urls) = (node.name.clone(), peer_urls.clone());
        let own = Report { name, peer_urls, size: *size, ..Report::of_command(0, None) };
        Ok(Waiting {
            joiner: joiner(&own, &joining, has_data, now_ms),
            kept: kept_terms(life, known, volume)?,
            restore: (*size > 0 && !has_data).then(|| founding::wanted(&life.settings)),
            other_restore: None,
            due_listing: None,
            listed_ms: None,
            reason,
            own,
            joining,
            has_data,
            obstacle,
            may_ask_for_successor: life.may_ask_for_successor(volume)?,
            began_ms: now_ms,
            elapsed_ms: 0,
            refusal: None,
            status: "asking the peers".to_owned(),
        })
    }

    /// For whom or what the process waits.
    pub fn status(&self) -> &str {
        &self.status
    }

    /// Returns the request for the next round.
    pub fn request(&self) -> Round {
        // `--ringd-peers` may not lead to the forced member that has removed this one.
        let is_due = self.elapsed_ms % FORMER_PEERS_PERIOD_MS < FORMER_PEERS_MS
            || self.joining.given_way.is_some();
        let asks_former_peers = self.own.size == 0 || (self.reason == Reason::Removed && is_due);
        let former_peers = self.joining.urls.iter().filter(|_| asks_former_peers);
        let urls = self.joiner.leader_urls().iter().chain(former_peers).cloned().collect();
        Round {
            report: self.report(),
            urls,
            kept: self.kept.clone(),
            restore: self.restore.clone(),
        }
    }

    /// A waiting report is the request for a replacement. Any other says only that the process is not empty.
    fn report(&self) -> Report {
        if self.obstacle.is_some() { self.own.clone() } else { self.joiner.report() }
    }

    /// Handles a peer's request, and returns the response.
    pub fn respond(&mut self, request: &Round, now_ms: u64) -> Report {
        let Round { report, restore, .. } = request;
        self.joiner.receive(report, now_ms);
        if self.obstacle.is_some() {
            return self.own.clone();
        }
        let mut response = self.joiner.response_to(report);
        if let State::Waiting(waiting) = &mut response.state
            && report.id != self.joining.id
        {
            let is_first = waiting.founders.first() == Some(&report.name);
            let fits = match restore {
                Some(restore) => self.compare_restores(&report.name, restore, is_first, now_ms),
                // Release 0.3.0 would restore the latest state.
                None if is_first
                    && self.restore.as_ref().is_some_and(|it| it.moment != Moment::default()) =>
                {
                    self.other_restore = Some((report.name.clone(), now_ms));
                    false
                }
                None => true,
            };
            if !fits && is_first {
                waiting.founders.clear();
            }
        }
        response
    }

    /// Compares this founder's restore with the `other` one of the founder `name`. Returns whether they fit.
    fn compare_restores(
        &mut self,
        name: &str,
        other: &Restore,
        is_first: bool,
        now_ms: u64,
    ) -> bool {
        let Some(own) = &self.restore else { return true };
        let is_earlier = name_order(&self.own.name) < name_order(name);
        let agrees = if is_earlier { other.accepts(own) } else { own.accepts(other) };
        if !agrees {
            self.other_restore = Some((name.to_owned(), now_ms));
        }
        let is_asked = is_first && own.choice.heeds_backup() && own.choice.accepts(&other.choice);
        let may_see_more = is_earlier && own.choice.restores() && other.end.is_some() && !agrees;
        // A volume may be mounted at any time.
        let is_old = self.listed_ms.is_none_or(|ms| ms + FRESH_MS <= now_ms);
        if is_old && is_asked && !other.choice.restores() {
            self.due_listing = Some(Listing::ExpectEmpty);
        } else if is_old && (is_asked || may_see_more) {
            self.due_listing = Some(Listing::Compare);
        }
        agrees && (self.listed_ms.is_some() || !is_asked)
    }

    /// Records that a member has tried to open a Raft connection to this process.
    pub fn greeted(&mut self, now_ms: u64) {
        self.joiner.greeted(now_ms);
    }

    /// Returns why the process must end before its next round: data has appeared, as when a volume is mounted late.
    pub fn must_end(&self, volume: &dyn Volume) -> Option<End> {
        (self.reason == Reason::Empty && volume.contents().has_data)
            .then_some(End::Restart(Cause::ReadAgain { waited_ms: 0 }))
    }

    /// Decides from the responses of one round.
    pub fn decide(&mut self, responses: &[Response], now_ms: u64) -> Step {
        self.elapsed_ms = now_ms - self.began_ms;
        if let Some((at_ms, line)) = &self.refusal {
            return if now_ms < *at_ms { Step::Wait } else { Step::End(End::Failed(line.clone())) };
        }
        let has_reached_leader = self.has_reached_leader(responses);
        self.kept.iter_mut().for_each(|kept| kept.was_compared |= has_reached_leader);
        if let (Reason::Retired(line), false) = (&self.reason, self.may_ask_for_successor)
            && (has_reached_leader || self.elapsed_ms >= COMPARISON_TIMEOUT_MS)
        {
            return Step::End(End::Failed(line.clone()));
        }
        let decision = match &self.obstacle {
            Some(obstacle) => Decision::Wait(obstacle.clone()),
            None => self.joiner.decide(responses, now_ms),
        };
        let has_met_forced = (self.joining.given_way.is_some(), self.joiner.has_met_forced());
        let action = match decision {
            Decision::Wait(_) if has_met_forced == (false, true) => Action::GiveWay(
                self.kept.as_ref().map(|kept| kept.committed.clone()).unwrap_or_default(),
            ),
            Decision::Wait(_) if let Some(listing) = self.due_listing.take() => {
                Action::ListBackup(listing)
            }
            Decision::Wait(status) if has_met_forced == (true, false) => {
                return self.wait(format!("{status} (earlier, {FORCED})"), now_ms);
            }
            Decision::Wait(status) => return self.wait(status, now_ms),
            Decision::Join(_) if self.joiner.joins_other_history() && self.may_resume_soon() => {
                let status = "reading the data again before this member joins a forced cluster";
                return self.wait(status.to_owned(), now_ms);
            }
            Decision::Join(cluster) => Action::Join(cluster),
            Decision::Found(cluster) => {
                "founding the cluster".clone_into(&mut self.status);
                Action::Found(cluster, self.restore.as_ref().and_then(|it| it.end))
            }
            Decision::NewId => Action::NewId,
            // Without data, only the file keeps the old flags from founding a cluster.
            Decision::Removed if self.reason != Reason::Empty && self.own.size == 0 => {
                Action::Leave
            }
            Decision::Removed => return Step::End(End::Removed { was_ready: false }),
            Decision::Refused(reason) => return Step::End(End::Failed(reason)),
        };
        Step::CarryOut(Plan { action, joining: self.joining.clone() })
    }

    /// Whether the last read failed so soon after the first that the damage may pass.
    fn may_resume_soon(&self) -> bool {
        matches!(self.reason, Reason::Suspended { waited_ms, .. } if waited_ms < PASSING_DAMAGE_MS)
    }

    fn has_reached_leader(&self, responses: &[Response]) -> bool {
        let cluster = self.kept.as_ref().map(|kept| kept.cluster);
        responses.iter().filter_map(|it| it.report.as_ref().ok()).any(|report| {
            report
                .view()
                .is_some_and(|it| (Some(it.cluster), it.leader) == (cluster, Some(report.id)))
        })
    }

    fn wait(&mut self, status: String, now_ms: u64) -> Step {
        let (damage, before_ms) = match &self.reason {
            Reason::Suspended { damage, waited_ms } => (damage.clone(), *waited_ms),
            Reason::Retired(line) => (line.clone(), 0),
            Reason::Removed if self.own.size == 0 => (StopReason::Removed.to_string(), 0),
            Reason::Empty | Reason::Removed | Reason::Orphaned => {
                self.status = status;
                if let Some((name, _)) =
                    self.other_restore.as_ref().filter(|(_, ms)| now_ms < ms + FRESH_MS)
                {
                    self.status += &format!(
                        " ({name} needs the same backup and the same --ringd-restore-backup and moment)"
                    );
                }
                return Step::Wait;
            }
        };
        self.status = format!("{status} ({damage})");
        let waited_ms = before_ms + (now_ms - self.began_ms);
        if self.own.size == 0 && waited_ms >= REPAIR_TIMEOUT_MS && !self.joiner.is_repair_begun() {
            let line = format!("{damage}; the other members have not repaired this one: {status}");
            return Step::End(End::Failed(line));
        }
        // A repair that has begun may be stuck, if the others have lost their majority since.
        let least_ms =
            if self.joiner.is_repair_begun() { READ_AGAIN_MS.1 } else { READ_AGAIN_MS.0 };
        let is_due = now_ms - self.began_ms >= before_ms.clamp(least_ms, READ_AGAIN_MS.1);
        let is_suspended = matches!(self.reason, Reason::Suspended { .. });
        match is_suspended && is_due && !mutants::follows(OldRule::LogNeverReadAgain) {
            true => Step::End(End::Restart(Cause::ReadAgain { waited_ms })),
            false => Step::Wait,
        }
    }

    /// Takes the result of a plan, and returns the next step.
    pub fn carried_out(&mut self, Outcome(done): Outcome, now_ms: u64) -> Step {
        match done {
            Ok(Done::Created) => return Step::Open,
            Ok(Done::NewId(id)) => {
                self.joining.id = id;
                self.joiner = joiner(&self.own, &self.joining, self.has_data, now_ms);
            }
            Ok(Done::GaveWay(committed)) => self.joining.given_way = Some(committed),
            Ok(Done::Listed(end)) => {
                (self.listed_ms, self.due_listing) = (Some(now_ms), None);
                // A backup that has been seen is not empty, but no longer mounted.
                self.restore.iter_mut().for_each(|restore| restore.end = end.or(restore.end));
            }
            Ok(Done::Left) => return Step::End(End::Removed { was_ready: false }),
            // Peers and anonymous clients see these texts, and they may quote a flag.
            Ok(Done::Postponed(why)) => self.status = redact::message(&why),
            Ok(Done::Refused(why)) => {
                let why = redact::message(&why);
                self.joiner.refuse(why.clone());
                self.status.clone_from(&why);
                self.refusal = Some((now_ms + REFUSAL_SHOWN_MS, why));
            }
            Err(failure) => return Step::End(End::Failed(failure.line)),
        }
        Step::Wait
    }
}

impl Plan {
    pub fn carry_out(self, settings: &Settings, volume: &mut dyn Volume) -> Outcome {
        Outcome(self.run(settings, volume))
    }

    fn run(self, settings: &Settings, volume: &mut dyn Volume) -> Result<Done, Failure> {
        let Plan { action, joining } = self;
        let (cluster, joins, end) = match action {
            Action::NewId => {
                let id = volume.new_member_id()?;
                volume.write(File::Joining, &Joining { id, ..joining }.encode())?;
                return Ok(Done::NewId(id));
            }
            Action::GiveWay(committed) => {
                let joining = Joining { given_way: Some(committed.clone()), ..joining };
                // On a full disk, the process waits all the same.
                let _ = volume.write(File::Joining, &joining.encode());
                return Ok(Done::GaveWay(committed));
            }
            Action::ListBackup(listing) => {
                return Ok(match founding::backup_end(volume) {
                    Ok(Some(_)) if listing == Listing::ExpectEmpty => {
                        Done::Refused(founding::HAS_DATA.to_owned())
                    }
                    Ok(end) => Done::Listed(end),
                    Err(why) => Done::Postponed(format!("waiting for the backup: {why}")),
                });
            }
            Action::Leave => {
                // The file would keep a person from adding a new member in this directory.
                let _ = volume.remove(File::Joining);
                return Ok(Done::Left);
            }
            Action::Join(cluster) => (cluster, true, None),
            Action::Found(cluster, end) => (cluster, false, end),
        };
        let (cluster_id, member_id) = (format!("{:x}", cluster.id), format!("{:x}", joining.id));
        if joining.former.is_some() {
            set_aside(volume)?;
        }
        if joins {
            tracing::info!(cluster_id, member_id, "joining the cluster");
            create(settings, volume, &cluster, joining.id, true)?;
            return Ok(Done::Created);
        }
        match founding::restore(settings, volume, &cluster, joining.id, end) {
            Founded::FromBackup => {}
            Founded::Empty => create(settings, volume, &cluster, joining.id, false)?,
            Founded::Later(why) => {
                return Ok(Done::Postponed(format!("waiting for the backup: {why}")));
            }
            Founded::Changed(end) => return Ok(Done::Listed(Some(end))),
            Founded::Never(why) => return Ok(Done::Refused(why)),
        }
        let members = cluster.members().len();
        tracing::info!(
            cluster_id,
            members,
            "founded a new cluster, because all first members are empty"
        );
        Ok(Done::Created)
    }
}

/// Returns the committed terms of a retired, suspended or removed member. Damaged data may hide the latest ones.
fn kept_terms(
    life: &Life,
    peers: Option<KnownPeers>,
    volume: &dyn Volume,
) -> Result<Option<KeptTerms>, Failure> {
    let known = match (life.retirement(volume)?, &life.cause) {
        (Some(retirement), _) => Some(retirement.committed),
        (_, Some(Cause::Suspended { committed, .. } | Cause::Removed(committed))) => {
            Some(committed.clone())
        }
        _ => life.given_way(volume)?,
    };
    let Some((known, KnownPeers { cluster, history, id, .. })) = known.zip(peers) else {
        return Ok(None);
    };
    let outlined = open::read_outline(&life.settings, volume)?.map(|it| it.committed());
    let committed = outlined.filter(|it| it.index > known.index).unwrap_or(known);
    Ok(Some(KeptTerms { cluster, history, member: id, was_compared: false, committed }))
}

/// Returns why a process must not ask for the removal of the member that it was.
fn obstacle(life: &Life, reason: &Reason, volume: &dyn Volume) -> Result<Option<String>, Failure> {
    Ok(if !matches!(reason, Reason::Suspended { .. } | Reason::Retired(_)) {
        None
    } else if !life.may_ask_for_successor(volume)? {
        let remedy =
            "replace it with `etcdctl member`, or start all members with --ringd-repair=true";
        Some(match reason {
            Reason::Retired(_) => {
                "this member exits once the leader has compared its entries".to_owned()
            }
            _ => format!("this member is suspended; if that lasts, {remedy}"),
        })
    } else if mutants::follows(OldRule::RoomNotChecked) {
        None
    } else {
        lack_of_room(volume.space(), life.settings.wal.segment_bytes)
    })
}

fn lack_of_room(Space { free, store, log_free }: Space, segment_bytes: u64) -> Option<String> {
    // The old data is kept. A new store grows in steps beyond its content, and a new log needs two segments.
    let (store, log) = (store + store / 4, 2 * segment_bytes);
    let (disk, free, needed) = match log_free {
        Some(log_free) if log_free < log => ("the disk of its log", log_free, log),
        Some(_) => ("its disk", free, store),
        None => ("its disk", free, store + log),
    };
    (free < needed).then(|| {
        format!(
            "this member is not replaced, because {disk} has {free} free bytes and needs {needed}; make room, \
             and start it again"
        )
    })
}

fn begin_joining(
    name: &str,
    reason: &Reason,
    known: KnownPeers,
    volume: &mut dyn Volume,
) -> Result<Joining, Failure> {
    let KnownPeers { cluster, id, history, urls, .. } = known;
    // An ID from an interrupted attempt may be in the member list by now, unless its member has been created.
    let earlier = read_joining(volume)?;
    let earlier = earlier.filter(|earlier| earlier.id != id).unwrap_or_default();
    let left = |is_damaged| {
        let former = Some(Former { cluster, id, history, is_damaged });
        Joining { former, urls, is_discarding: false, ..earlier.clone() }
    };
    let mut joining = match reason {
        Reason::Empty => earlier,
        Reason::Orphaned => Joining { is_discarding: true, ..Joining::default() },
        Reason::Removed => left(false),
        Reason::Suspended { .. } | Reason::Retired(_) => left(true),
    };
    if joining.id == 0 || joining.name != name {
        (joining.id, joining.name) = (volume.new_member_id()?, name.to_owned());
    }
    volume.write(File::Joining, &joining.encode())?;
    if std::mem::take(&mut joining.is_discarding) {
        volume.discard()?;
        volume.write(File::Joining, &joining.encode())?;
    }
    Ok(joining)
}

fn joiner(own: &Report, joining: &Joining, has_data: bool, now_ms: u64) -> Joiner {
    let waiting = autopilot::Waiting { former: joining.former, has_data, ..Default::default() };
    Joiner::new(Report { id: joining.id, state: State::Waiting(waiting), ..own.clone() }, now_ms)
}

/// Sets the data aside. No earlier copy is replaced, because damaged data cannot show that it has more.
fn set_aside(volume: &mut dyn Volume) -> Result<(), Failure> {
    let contents = volume.contents();
    let number = match mutants::follows(OldRule::AsideOverwritten) {
        true => 1,
        // Without data, an interrupted move may still have to be finished.
        false => (contents.last_aside + usize::from(contents.has_data)).max(1),
    };
    volume.set_aside(number)
}

/// Creates the data with the member's identity in it, so that no later start depends on flags.
fn create(
    settings: &Settings,
    volume: &mut dyn Volume,
    cluster: &Cluster,
    id: u64,
    joins: bool,
) -> Result<(), Failure> {
    volume.create(&|store| {
        let options =
            apply::Options { lease_ttl_min_s: 1, joins, level_max: settings.founding_level() };
        let applier = Applier::open(store, cluster.clone(), id, options, 0);
        Ok(applier.map_err(|error| error.to_string())?.store)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A self-managed process whose former peer is not in `--ringd-peers`.
    fn waiting(reason: Reason, given_way: Option<Committed>) -> Waiting {
        let own = Report { name: "m1".to_owned(), size: 3, ..Report::of_command(0, None) };
        let former = Some(Former { cluster: 1, id: 1, history: 1, is_damaged: false });
        let urls = vec!["https://m2".to_owned()];
        let joining = Joining { id: 2, former, urls, given_way, ..Joining::default() };
        Waiting {
            joiner: joiner(&own, &joining, true, 0),
            reason,
            own,
            joining,
            has_data: true,
            kept: None,
            restore: None,
            other_restore: None,
            due_listing: None,
            listed_ms: None,
            obstacle: None,
            may_ask_for_successor: true,
            began_ms: 0,
            elapsed_ms: 0,
            refusal: None,
            status: String::new(),
        }
    }

    #[test]
    fn removed_member_pauses_its_requests_to_former_peers_unless_it_has_given_way() {
        for has_given_way in [false, true] {
            let mut waiting = waiting(Reason::Removed, has_given_way.then(Committed::default));
            assert_eq!(waiting.request().urls, ["https://m2"]);
            for (now_ms, asks) in [(6_000, has_given_way), (19_000, has_given_way), (21_000, true)]
            {
                assert!(matches!(waiting.decide(&[], now_ms), Step::Wait));
                assert_eq!(!waiting.request().urls.is_empty(), asks);
            }
        }
    }

    #[test]
    fn successor_needs_room_for_its_store_and_its_log() {
        let lack = |free, log_free| lack_of_room(Space { free, store: 400, log_free }, 50);
        assert_eq!((lack(600, None), lack(500, Some(100))), (None, None));
        for (found, text) in [
            (lack(599, None), "its disk has 599 free bytes and needs 600"),
            (lack(499, Some(100)), "its disk has 499 free bytes and needs 500"),
            (lack(9_000, Some(99)), "the disk of its log has 99 free bytes and needs 100"),
        ] {
            assert!(found.as_ref().is_some_and(|it| it.contains(text)), "{found:?}");
        }
    }
}
