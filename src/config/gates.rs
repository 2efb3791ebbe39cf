//! Feature gates: etcd's switches for features that are being introduced or removed.
//!
//! As in etcd, `AllAlpha` and `AllBeta` set every gate of their stage that is not set explicitly. The flags that older
//! etcd versions had for these features also set the gates.

use std::collections::BTreeMap;

use super::args::Settings;
use super::{UsageError, value};

const FLAG: &str = "feature-gates";
const PERSIST: &str = "LeaseCheckpointPersist";

/// The state of the feature gates that ringd implements.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Gates {
    /// At startup, compare this member's data with the other members' before serving clients.
    pub initial_corrupt_check: bool,
    /// Use the advertised peer address as the source address of connections to other members.
    pub set_member_local_addr: bool,
    /// Whether the leader periodically replicates the remaining TTLs of leases. Members always write these TTLs to
    /// disk, so etcd's separate feature gate for that, `LeaseCheckpointPersist`, is not needed.
    pub lease_checkpoint: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Alpha,
    Beta,
}

struct Gate {
    name: &'static str,
    stage: Stage,
    default: bool,
    /// The flag that controlled this feature up to etcd 3.6; empty if there was none.
    former_flag: &'static str,
    /// Returns the field of [`Gates`] that stores whether this feature gate is enabled. `None` if ringd accepts the
    /// gate but ignores it.
    field: Option<fn(&mut Gates) -> &mut bool>,
}

const fn gate(name: &'static str, stage: Stage, default: bool, former_flag: &'static str) -> Gate {
    Gate { name, stage, default, former_flag, field: None }
}

/// All feature gates of etcd 3.7.
const GATES: &[Gate] = &[
    gate("CompactHashCheck", Stage::Alpha, false, "experimental-compact-hash-check-enabled"),
    gate("FastLeaseKeepAlive", Stage::Beta, true, ""),
    Gate {
        field: Some(|gates| &mut gates.initial_corrupt_check),
        ..gate("InitialCorruptCheck", Stage::Alpha, false, "experimental-initial-corrupt-check")
    },
    Gate {
        field: Some(|gates| &mut gates.lease_checkpoint),
        ..gate("LeaseCheckpoint", Stage::Alpha, false, "experimental-enable-lease-checkpoint")
    },
    gate(PERSIST, Stage::Alpha, false, "experimental-enable-lease-checkpoint-persist"),
    gate("PriorityRequest", Stage::Alpha, false, ""),
    Gate {
        field: Some(|gates| &mut gates.set_member_local_addr),
        ..gate("SetMemberLocalAddr", Stage::Alpha, false, "experimental-set-member-localaddr")
    },
    gate(
        "StopGRPCServiceOnDefrag",
        Stage::Alpha,
        false,
        "experimental-stop-grpc-service-on-defrag",
    ),
    gate(
        "TxnModeWriteWithSharedBuffer",
        Stage::Beta,
        true,
        "experimental-txn-mode-write-with-shared-buffer",
    ),
];

const STAGES: [(&str, Stage); 2] = [("AllAlpha", Stage::Alpha), ("AllBeta", Stage::Beta)];

/// Returns the name of the feature gate that has replaced `flag`, an `experimental-*` flag of older etcd versions.
pub fn of_former_flag(flag: &str) -> Option<&'static str> {
    GATES.iter().find(|gate| gate.former_flag == flag && !flag.is_empty()).map(|gate| gate.name)
}

pub fn read(s: &Settings, warnings: &mut Vec<String>) -> Result<Gates, UsageError> {
    // Start with the old flags, so that `--feature-gates` overrides them.
    let mut named: BTreeMap<&str, bool> = s.former_gates();
    for pair in s.text(FLAG).split(',').map(str::trim).filter(|pair| !pair.is_empty()) {
        let (name, on) = pair
            .split_once('=')
            .ok_or_else(|| s.invalid(FLAG, &format!("missing bool value for {pair}")))?;
        let name = name.trim();
        let is_known = GATES.iter().any(|gate| gate.name == name)
            || STAGES.iter().any(|(stage, _)| *stage == name);
        if !is_known {
            return Err(s.invalid(FLAG, &format!("unrecognized feature gate: {name}")));
        }
        let value = value::Kind::Bool
            .read(on.trim())
            .map_err(|rule| s.invalid(FLAG, &format!("{rule} ({name})")))?;
        named.insert(name, value == value::Value::Bool(true));
    }
    let mut gates = Gates::default();
    for gate in GATES {
        let stage = STAGES.iter().find(|(_, stage)| *stage == gate.stage);
        let of_stage = stage.and_then(|(stage, _)| named.get(stage)).copied();
        let own = named.get(gate.name).copied();
        match gate.field {
            Some(field) => *field(&mut gates) = own.or(of_stage).unwrap_or(gate.default),
            // Checkpoints are always persisted, so no warning is due. `GATES` lists `LeaseCheckpoint` before this gate.
            None if gate.name == PERSIST && gates.lease_checkpoint => {}
            None => {
                if let Some(on) = own.filter(|on| *on != gate.default) {
                    warnings.push(format!("--{FLAG} {}={on} has no effect", gate.name));
                }
            }
        }
    }
    Ok(gates)
}
