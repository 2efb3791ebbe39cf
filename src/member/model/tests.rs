use super::disk::{Backup, Missed};
use super::faults::Fault::*;
use super::faults::{ALL, Fault};
use super::search::search;
use super::{Faults, Model, Setup, Violation};
use crate::config::RestoreBackup;
use crate::member::settings::Repair;
use crate::mutants::{OldRule, old_rules};

const ANY: (&[Fault], &[u8]) = (ALL, &[0, 1, 2, 3]);

fn self_managed() -> Setup {
    Setup {
        sizes: &[3; 4],
        members: 3,
        repair: Repair::Members,
        backup: None,
        restore: RestoreBackup::Stop,
        resize: None,
        may_need_person: false,
    }
}

fn etcd_flags(repair: Repair) -> Setup {
    Setup { sizes: &[0; 4], repair, ..self_managed() }
}

fn founding(backup: Option<Backup>, restore: RestoreBackup) -> Setup {
    let may_need_person = matches!(
        (backup, &restore),
        (Some(Backup::Filled), RestoreBackup::Stop)
            | (Some(Backup::Empty), RestoreBackup::Latest | RestoreBackup::Timeline(_))
    );
    Setup { sizes: &[3; 3], members: 0, backup, restore, may_need_person, ..self_managed() }
}

/// Searches with each of `quick`, or with any two faults if `RINGD_EXHAUSTIVE` is set.
fn check(setup: Setup, quick: &[Faults]) {
    match std::env::var_os("RINGD_EXHAUSTIVE") {
        Some(_) => check_with(&setup, vec![ANY; 2]),
        None => quick.iter().for_each(|faults| check_with(&setup, faults.clone())),
    }
}

fn check_with(setup: &Setup, faults: Faults) {
    let count = faults.len();
    match search(&Model::new(setup.clone(), faults)) {
        Ok(states) => println!("{states} states with {count} faults: {setup:?}"),
        Err(found) => panic!("{:?} in {setup:?}\n{}", found.violation, found.trace),
    }
}

#[test]
fn founding_without_backup() {
    check(founding(None, RestoreBackup::Stop), &[vec![ANY]]);
}

#[test]
fn founding_with_a_fourth_process() {
    let setup =
        Setup { sizes: &[3; 4], may_need_person: true, ..founding(None, RestoreBackup::Stop) };
    check_with(&setup, Vec::new());
}

#[test]
fn founding_with_backup() {
    use RestoreBackup::*;
    for restore in [Stop, Ignore, Latest, IfPresent, Timeline("ab".to_owned())] {
        for backup in [Backup::Empty, Backup::Filled] {
            let faults: Faults = vec![(&[UnmountedBackup, Crash], &[0]); 2];
            check(founding(Some(backup), restore.clone()), &[faults]);
        }
    }
}

#[test]
fn self_managed_cluster() {
    check(self_managed(), &[vec![ANY], vec![(&[OldCopy], &[2]), (ALL, &[2])]]);
}

#[test]
fn etcd_flags_without_repair_of_members() {
    for repair in [Repair::Nothing, Repair::Stores] {
        check(etcd_flags(repair), &[vec![ANY; 2]]);
    }
}

#[test]
fn etcd_flags_with_repair_of_members() {
    check(etcd_flags(Repair::Members), &[vec![ANY], vec![(&[DamagedLog], &[2]), (ALL, &[1, 2])]]);
}

#[test]
fn shrinking_to_one_member() {
    check(Setup { sizes: &[3; 3], resize: Some(1), ..self_managed() }, &[vec![ANY]]);
}

#[test]
fn growing_to_three_members() {
    let setup = Setup { sizes: &[1, 3, 3], members: 1, resize: Some(3), ..self_managed() };
    check(setup, &[vec![ANY], vec![(&[ReplacedByHand], &[0]), (&[ReplacedByHand], &[1])]]);
}

#[test]
fn old_rules_are_found() {
    let repairing = || etcd_flags(Repair::Members);
    let restoring = founding(Some(Backup::Filled), RestoreBackup::Latest);
    let cases: [(&'static [OldRule], Setup, &'static [Fault], Violation); 8] = [
        (
            &[OldRule::AnyRequestBelieved],
            repairing(),
            &[OldCopy, Crash],
            Violation::SoundMemberRemoved,
        ),
        (
            &[OldRule::NameIsEnough],
            self_managed(),
            &[Namesake, Crash],
            Violation::SoundMemberRemoved,
        ),
        (
            &[OldRule::LossForgotten],
            repairing(),
            &[RolledBack(Missed::Entries), Crash],
            Violation::RetiredMemberVotes,
        ),
        (
            &[OldRule::LogNeverReadAgain],
            Setup { sizes: &[3; 3], ..self_managed() },
            &[ReadError, ReadError],
            Violation::Stuck,
        ),
        (&[OldRule::LatestFoundsEmpty], restoring, &[UnmountedBackup], Violation::BackupIgnored),
        (
            &[OldRule::AsideOverwritten],
            repairing(),
            &[DamagedLog, DamagedLog],
            Violation::DataDeleted,
        ),
        (
            &[OldRule::RoomNotChecked],
            repairing(),
            &[NearlyFull, DamagedLog],
            Violation::RepairWithoutRoom,
        ),
        (
            &[OldRule::RepairOutlivesChange],
            repairing(),
            &[DamagedLog, ReplacedByHand],
            Violation::TooManyVoters,
        ),
    ];
    for (rules, setup, faults, violation) in cases {
        let victims: &[u8] = if rules == [OldRule::LogNeverReadAgain] { &[1, 2] } else { &[2] };
        let faults: Faults = faults.chunks(1).map(|fault| (fault, victims)).collect();
        let found = |rules| {
            old_rules::set(rules);
            search(&Model::new(setup.clone(), faults.clone())).err().map(|it| it.violation)
        };
        assert_eq!(found(rules), Some(violation), "{rules:?}");
        assert_eq!(found(&[]), None, "the same search without {rules:?}");
    }
}
