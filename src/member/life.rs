//! How a process begins and ends.

use serde::{Deserialize, Serialize};

use super::failure::{Failure, Kind};
use super::open;
use super::settings::{Repair, Settings};
use super::volume::{File, KnownPeers, Volume, read_joining, read_peers, to_json};
use super::waiting::Reason;
use crate::apply::terms::Committed;
use crate::config::RestoreBackup;
use crate::mutants::{self, OldRule};
use crate::node::{Effects, Node};

/// Recovery advice for the error with which a member exits if its data is corrupt.
pub const DAMAGE_REMEDY: &str = "Replace the member, or restore a backup";

/// Why a process has started itself again. Any other start has no cause, and reads all its data afresh.
///
/// `waited_ms` is for how long the member has been suspended so far.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// The member runs without its store, until it has a new one.
    StoreDamaged {
        damage: String,
        waited_ms: u64,
        /// Known if the member was running on that store.
        #[serde(default)]
        effects: Option<Effects>,
    },
    /// The member cannot run with its data. `committed` is from its store, if only the log is damaged.
    Suspended {
        damage: String,
        waited_ms: u64,
        #[serde(default)]
        committed: Committed,
    },
    /// The damage may have been a passing read error.
    ReadAgain {
        waited_ms: u64,
    },
    StoreReplaced,
    Retired(Retirement),
    Removed(Committed),
    /// The member waited for a first snapshot that no member has any more.
    Orphaned,
}

impl Cause {
    fn suspended(damage: String, waited_ms: u64) -> Cause {
        Cause::Suspended { damage, waited_ms, committed: Committed::default() }
    }

    pub fn encode(&self) -> String {
        String::from_utf8_lossy(&to_json(self)).into_owned()
    }

    /// Also reads the causes of release 0.3.0, whose process may execute a newer program.
    pub fn decode(text: &str) -> Option<Cause> {
        match (text, text.strip_prefix("damaged: ")) {
            ("removed", _) => Some(Cause::Removed(Committed::default())),
            ("orphaned", _) => Some(Cause::Orphaned),
            (_, Some(damage)) => Some(Cause::suspended(damage.to_owned(), 0)),
            _ => serde_json::from_str(text).ok(),
        }
    }
}

/// The content of [`File::Retired`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Retirement {
    /// The evidence that the member has lost acknowledged writes, or is a copy.
    pub evidence: String,
    /// False for a member that was emptied under etcd's flags. It has never known its cluster.
    pub may_be_replaced: bool,
    /// Whether a start with `--force-new-cluster` has written this. Its data may be the cluster's last.
    #[serde(default)]
    pub is_forced: bool,
    /// Whether the member was removed, and has only the founding entry. It may have been emptied. With another such founder, it
    /// would elect a leader once no member responds.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_removed: bool,
    #[serde(flatten)]
    pub(super) committed: Committed,
}

impl Retirement {
    fn explain(&self, settings: &Settings) -> String {
        let remedy = match self.is_forced {
            true => " in its old cluster: start the member with that flag again",
            false => ": remove the member, and add it again with an empty data directory",
        };
        format!(
            "{}; the data in {} is kept, but must never vote again{remedy}",
            self.evidence, settings.data_dir
        )
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    Restart(Cause),
    /// The member was removed from its cluster. As in etcd, that is no error if it was ready.
    Removed {
        was_ready: bool,
    },
    /// The process exits with this error.
    Failed(String),
}

impl From<String> for End {
    fn from(line: String) -> End {
        End::Failed(line)
    }
}

impl From<Failure> for End {
    fn from(failure: Failure) -> End {
        End::Failed(failure.line)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Begin {
    Open,
    Wait(Reason),
}

/// One process of a member.
#[derive(Clone, Debug)]
pub struct Life {
    pub settings: Settings,
    pub(super) cause: Option<Cause>,
}

impl Life {
    pub fn new(mut settings: Settings, cause: Option<Cause>) -> Life {
        // A restart in place has the old flags, but the cluster may have grown since a person forced it.
        settings.force_new_cluster &= cause.is_none();
        Life { settings, cause }
    }

    /// Decides whether the process opens its data at once. This changes nothing on the volume.
    pub fn begin(&self, volume: &dyn Volume) -> Result<Begin, End> {
        let contents = volume.contents();
        let names_timeline = matches!(self.settings.restore, RestoreBackup::Timeline(_));
        if contents.has_data
            && (names_timeline || self.settings.restore_moment != Default::default())
        {
            tracing::warn!(
                "this member has data, so it restores nothing; to restore what its flags name, empty all members"
            );
        }
        if let Some(retirement) = self.retirement(volume)? {
            if retirement.is_removed {
                let asks = matches!(self.cause, Some(Cause::Removed(_)))
                    || self.settings.is_self_managed()
                    || self.may_ask_for_successor(volume)?;
                return match asks {
                    true => Ok(Begin::Wait(Reason::Removed)),
                    false => Err(End::Removed { was_ready: false }),
                };
            }
            // Even a member that is not replaced waits a moment, so that its peers can compare its entries.
            let waits = retirement.may_be_replaced && self.has_peers(volume)?;
            let line = retirement.explain(&self.settings);
            // A repair that release 0.3.0 or another flag has begun must be finished.
            return match waits || self.has_asked_to_join(volume)? {
                true => Ok(Begin::Wait(Reason::Retired(line))),
                false => Err(End::Failed(line)),
            };
        }
        let joining = read_joining(volume)?;
        // Joining or founding would hide a restore by hand that was interrupted.
        let is_restore = contents.is_half_made && joining.is_none();
        // A crash may have come between setting the old data aside and creating the new member.
        let is_under_way = joining.is_some_and(|joining| joining.former.is_some());
        let is_joining = is_under_way || (self.settings.is_self_managed() && !is_restore);
        Ok(match self.cause.clone() {
            // A person may have emptied the directory, or edited the configuration. The old flags must not found a cluster.
            Some(Cause::StoreReplaced | Cause::StoreDamaged { .. } | Cause::ReadAgain { .. })
                if !contents.has_data =>
            {
                let dir = &self.settings.data_dir;
                return Err(End::Failed(format!(
                    "this member has restarted for a repair, but {dir} has no data; if you have emptied it or changed the configuration, check the flags and start the member again"
                )));
            }
            Some(Cause::Suspended { damage, waited_ms, .. }) => {
                Begin::Wait(Reason::Suspended { damage, waited_ms })
            }
            Some(Cause::Removed(_)) => Begin::Wait(Reason::Removed),
            // The real volume may have been mounted since, or the configuration may name another directory.
            Some(Cause::Orphaned) if volume.has_stateless_store() => Begin::Wait(Reason::Orphaned),
            _ if contents.has_data && self.given_way(volume)?.is_some() => {
                Begin::Wait(Reason::Removed)
            }
            _ if !contents.has_data && is_joining => Begin::Wait(Reason::Empty),
            _ => Begin::Open,
        })
    }

    /// Whether the driver must call `bootstrap::membership` for a first start, before it creates the directory. Otherwise a
    /// refused start would make the next one look like a restart, which skips the check for lost data.
    pub fn is_first_start(&self, volume: &dyn Volume) -> bool {
        !volume.contents().has_data && !self.settings.is_self_managed()
    }

    pub(super) fn retirement(&self, volume: &dyn Volume) -> Result<Option<Retirement>, Failure> {
        if let Some(Cause::Retired(retirement)) = &self.cause {
            return Ok(Some(retirement.clone()));
        }
        // With `--force-new-cluster`, the operator has said that this data is the last.
        if self.settings.force_new_cluster {
            return Ok(None);
        }
        Ok(volume.read(File::Retired)?.map(|bytes| {
            serde_json::from_slice(&bytes).unwrap_or_else(|_| Retirement {
                evidence: "this member has lost acknowledged writes, or is a copy".to_owned(),
                may_be_replaced: true,
                is_forced: false,
                is_removed: false,
                committed: Committed::default(),
            })
        }))
    }

    /// Records durably that the member must never vote again.
    pub(super) fn retire(&self, retirement: Retirement, volume: &mut dyn Volume) -> End {
        let recorded = match mutants::follows(OldRule::LossForgotten) {
            true => Ok(()),
            false => volume.write(File::Retired, &to_json(&retirement)),
        };
        if let Err(error) = recorded {
            tracing::error!(%error, "could not record that this member must never vote again");
        }
        match retirement.may_be_replaced {
            true if retirement.is_removed => End::Restart(Cause::Removed(retirement.committed)),
            false if retirement.is_removed => End::Removed { was_ready: false },
            true => End::Restart(Cause::Retired(retirement)),
            false => End::Failed(retirement.explain(&self.settings)),
        }
    }

    /// Decides what follows if the data cannot be opened.
    pub fn after_failure(&self, Failure { kind, line }: Failure, volume: &dyn Volume) -> End {
        let waited_ms = self.waited_ms();
        let has_tried_outline = matches!(self.cause, Some(Cause::StoreDamaged { .. }));
        match kind {
            Kind::Refused | Kind::Environment => End::Failed(line),
            Kind::Store | Kind::Log if !self.may_be_repaired(volume) => {
                End::Failed(format!("{line}. {DAMAGE_REMEDY}"))
            }
            Kind::Store if !has_tried_outline => End::Restart(self.store_damaged(line, None)),
            Kind::Log if !has_tried_outline => {
                let committed =
                    volume.store().as_ref().and_then(Committed::in_store).unwrap_or_default();
                End::Restart(Cause::Suspended { damage: line, waited_ms, committed })
            }
            Kind::Store | Kind::Log => End::Restart(Cause::suspended(line, waited_ms)),
        }
    }

    /// The cause with which a member restarts after it could not read its store. `node` is given if it was running.
    pub fn store_damaged(&self, damage: String, node: Option<&Node>) -> Cause {
        let (waited_ms, effects) = (self.waited_ms(), node.and_then(Node::last_effects));
        match mutants::follows(OldRule::DamagedStoreReplacesMember) {
            true => Cause::suspended(damage, waited_ms),
            false => Cause::StoreDamaged { damage, waited_ms, effects },
        }
    }

    /// Whether damaged data is worth a restart, because peers may be able to replace it.
    pub fn may_be_repaired(&self, volume: &dyn Volume) -> bool {
        self.settings.repair > Repair::Nothing
            && !self.settings.force_new_cluster
            && self.has_peers(volume).unwrap_or(false)
    }

    /// Whether the process may ask its peers to replace the member whose data is on `volume`.
    pub(super) fn may_ask_for_successor(&self, volume: &dyn Volume) -> Result<bool, Failure> {
        Ok(self.settings.repair == Repair::Members || self.has_asked_to_join(volume)?)
    }

    /// The IDs and the peers of the member whose data is on `volume`. If their file is lost or damaged, they are from the outline.
    pub(super) fn known_peers(&self, volume: &dyn Volume) -> Result<Option<KnownPeers>, Failure> {
        match read_peers(volume)? {
            None => open::peers_in_outline(&self.settings, volume),
            known => Ok(known),
        }
    }

    pub(super) fn has_peers(&self, volume: &dyn Volume) -> Result<bool, Failure> {
        // The outline of an interrupted forced start lists nobody else, so the flags count too.
        let is_assumed = self.settings.size > 1 && read_peers(volume)?.is_none();
        Ok(is_assumed || self.known_peers(volume)?.is_some_and(|known| !known.urls.is_empty()))
    }

    /// Whether an earlier process has asked for the replacement of the member whose data is on `volume`.
    pub(super) fn has_asked_to_join(&self, volume: &dyn Volume) -> Result<bool, Failure> {
        let Some(former) = read_joining(volume)?.and_then(|it| it.former) else { return Ok(false) };
        Ok(self.known_peers(volume)?.is_some_and(|known| former.id == known.id))
    }

    /// The entries of the member whose data is on `volume`, if it has given way to a forced cluster and is not forced itself.
    pub(super) fn given_way(&self, volume: &dyn Volume) -> Result<Option<Committed>, Failure> {
        let applies = self.settings.is_self_managed()
            && !self.settings.force_new_cluster
            && self.has_asked_to_join(volume)?;
        Ok(read_joining(volume)?.and_then(|it| it.given_way).filter(|_| applies))
    }

    pub(super) fn waited_ms(&self) -> u64 {
        match self.cause {
            Some(Cause::StoreDamaged { waited_ms, .. })
            | Some(Cause::Suspended { waited_ms, .. })
            | Some(Cause::ReadAgain { waited_ms }) => waited_ms,
            _ => 0,
        }
    }

    /// Records that the process has created new data. Its cause and `--force-new-cluster` were meant for the old data.
    pub fn created(&mut self) {
        (self.cause, self.settings.force_new_cluster) = (None, false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn causes_round_trip_and_those_of_release_0_3_are_understood() {
        let damaged =
            Cause::StoreDamaged { damage: "a\0\"b".to_owned(), waited_ms: 7, effects: None };
        for cause in [damaged, Cause::Removed(Committed::default()), Cause::StoreReplaced] {
            assert!(!cause.encode().contains('\0'), "it must fit into a variable");
            assert_eq!(Cause::decode(&cause.encode()), Some(cause));
        }
        assert_eq!(Cause::decode("orphaned"), Some(Cause::Orphaned));
        let suspended = Cause::suspended("page 3".to_owned(), 0);
        assert_eq!(Cause::decode("damaged: page 3"), Some(suspended));
        assert_eq!(Cause::decode("other"), None);
    }
}
