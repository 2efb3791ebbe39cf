//! Tests of a single-voter cluster, and of the contract between Raft and its caller.

use bytes::Bytes;

use super::*;

fn sole_voter() -> Raft {
    let configuration = Configuration::of_voters([NodeId(1)]);
    Raft::new(
        Config::new(NodeId(1)),
        HardState::default(),
        configuration,
        (LogIndex(0), Term(0)),
        Vec::new(),
        LogIndex(0),
    )
    .unwrap()
}

/// Processes `Ready`s until none is left, and returns them. Every write is reported as durable at once, and committed
/// entries are reported as applied.
fn settle(raft: &mut Raft) -> Vec<Ready> {
    let mut all = Vec::new();
    while let Some(ready) = raft.ready() {
        if let Some(persist) = &ready.persist {
            raft.persisted(persist.token);
        }
        for entry in &ready.committed {
            match entry.kind {
                EntryKind::Normal => raft.applied(entry.index),
                EntryKind::ConfChange => {
                    let change = ConfChange::decode(&entry.data).unwrap();
                    raft.apply_conf_change(entry.index, &change).unwrap();
                }
            }
        }
        assert_eq!(raft.complaint(), None);
        all.push(ready);
    }
    all
}

fn leader() -> Raft {
    let mut raft = sole_voter();
    raft.campaign();
    settle(&mut raft);
    assert!(raft.is_leader());
    raft
}

#[test]
fn sole_voter_leads_and_commits_only_after_its_writes_are_durable() {
    let mut raft = sole_voter();
    assert_eq!(raft.ready(), None);
    raft.campaign();

    let ready = raft.ready().unwrap();
    let vote = ready.persist.unwrap();
    let expected = HardState { term: Term(1), vote: Some(NodeId(1)), commit: LogIndex(0) };
    assert_eq!(vote.hard_state, Some(expected));
    assert!(!raft.is_leader());
    assert_eq!(raft.ready(), None);

    raft.persisted(vote.token);
    assert!(raft.is_leader());
    let ready = raft.ready().unwrap();
    let entry = ready.persist.unwrap();
    assert_eq!(entry.entries.len(), 1);
    assert!(entry.entries[0].data.is_empty());
    assert_eq!(raft.commit_index(), LogIndex(0));
    assert_eq!(ready.soft_state.unwrap().leader, Some(NodeId(1)));

    raft.persisted(entry.token);
    let ready = raft.ready().unwrap();
    assert_eq!(ready.committed.len(), 1);
    assert_eq!(ready.persist, None);
    raft.applied(LogIndex(1));
    assert_eq!(raft.ready(), None);
}

#[test]
fn sole_voter_campaigns_after_election_timeout() {
    let mut raft = sole_voter();
    for _ in 0..20 {
        raft.tick();
    }
    settle(&mut raft);
    assert!(raft.is_leader());
}

#[test]
fn proposals_are_batched_into_one_write_without_copying() {
    let mut raft = leader();
    let data: Vec<Bytes> = (0..100u8).map(|i| vec![i; 100].into()).collect();
    for piece in &data {
        raft.propose(piece.clone()).unwrap();
    }
    let persist = raft.ready().unwrap().persist.unwrap();
    assert_eq!(persist.entries.len(), 100);
    for (entry, piece) in persist.entries.iter().zip(&data) {
        assert_eq!(entry.data.as_ptr(), piece.as_ptr());
    }
    raft.persisted(persist.token);
    assert_eq!(raft.ready().unwrap().committed.len(), 100);
}

#[test]
fn read_index_does_not_wait_for_pending_writes() {
    let mut raft = leader();
    raft.propose(Bytes::from_static(b"not durable")).unwrap();
    let persist = raft.ready().unwrap().persist.unwrap();
    raft.read_index(1).unwrap();
    raft.read_index(2).unwrap();
    let index = LogIndex(1);
    let states = [ReadState { ctx: 1, index }, ReadState { ctx: 2, index }];
    assert_eq!(raft.ready().unwrap().read_states, states);
    raft.persisted(persist.token);
    raft.read_index(3).unwrap();
    assert_eq!(raft.ready().unwrap().read_states, [ReadState { ctx: 3, index: LogIndex(2) }]);
}

#[test]
fn read_index_waits_for_first_commit_of_the_term() {
    let mut raft = sole_voter();
    assert_eq!(raft.read_index(1), Err(ReadError::NoLeader));
    raft.campaign();
    let vote = raft.ready().unwrap().persist.unwrap();
    raft.persisted(vote.token);
    raft.read_index(1).unwrap();
    let entry = raft.ready().unwrap();
    assert_eq!(entry.read_states, []);
    raft.persisted(entry.persist.unwrap().token);
    let index = LogIndex(1);
    assert_eq!(raft.ready().unwrap().read_states, [ReadState { ctx: 1, index }]);
}

#[test]
fn read_index_rejects_a_request_id_that_does_not_increase() {
    let mut raft = leader();
    raft.read_index(7).unwrap();
    assert_eq!(raft.read_index(7), Err(ReadError::ContextReused { context: 7 }));
    assert_eq!(raft.read_index(6), Err(ReadError::ContextReused { context: 6 }));
}

#[test]
fn commit_index_is_saved_only_with_the_next_entries() {
    let mut raft = leader();
    raft.propose(Bytes::from_static(b"a")).unwrap();
    let first = raft.ready().unwrap().persist.unwrap();
    raft.persisted(first.token);
    let ready = raft.ready().unwrap();
    assert_eq!((ready.committed.len(), ready.persist), (1, None));
    raft.propose(Bytes::from_static(b"b")).unwrap();
    let second = raft.ready().unwrap().persist.unwrap();
    assert_eq!(second.hard_state.unwrap().commit, LogIndex(2));
}

#[test]
fn reporting_one_write_as_durable_also_covers_all_earlier_writes() {
    let mut raft = leader();
    let mut tokens = Vec::new();
    for piece in ["a", "b", "c"] {
        raft.propose(Bytes::from_static(piece.as_bytes())).unwrap();
        tokens.push(raft.ready().unwrap().persist.unwrap().token);
    }
    raft.persisted(tokens[1]);
    assert_eq!(raft.ready().unwrap().committed.len(), 2);
    raft.persisted(tokens[0]);
    assert_eq!(raft.ready(), None);
    raft.persisted(tokens[2]);
    assert_eq!(raft.ready().unwrap().committed.len(), 1);
}

#[test]
fn leader_rejects_proposals_above_uncommitted_bytes_limit() {
    let mut config = Config::new(NodeId(1));
    config.uncommitted_bytes_max = 1000;
    let configuration = Configuration::of_voters([NodeId(1)]);
    let zero = (LogIndex(0), Term(0));
    let mut raft =
        Raft::new(config, HardState::default(), configuration, zero, Vec::new(), LogIndex(0))
            .unwrap();
    assert_eq!(raft.propose(Bytes::new()), Err(ProposeError::NoLeader));
    raft.campaign();
    settle(&mut raft);
    // Accepted although it exceeds the limit, because nothing else is uncommitted.
    raft.propose(vec![0; 2000].into()).unwrap();
    let bytes = 2000 + Entry::OVERHEAD_BYTES;
    assert_eq!(raft.propose(Bytes::new()), Err(ProposeError::TooManyUncommitted { bytes }));
    settle(&mut raft);
    raft.propose(Bytes::new()).unwrap();
}

#[test]
fn pair_of_entries_is_appended_whole_or_not_at_all() {
    let mut config = Config::new(NodeId(1));
    config.uncommitted_bytes_max = 3 * (100 + Entry::OVERHEAD_BYTES);
    let configuration = Configuration::of_voters([NodeId(1)]);
    let zero = (LogIndex(0), Term(0));
    let mut raft =
        Raft::new(config, HardState::default(), configuration, zero, Vec::new(), LogIndex(0))
            .unwrap();
    raft.campaign();
    settle(&mut raft);
    let data = |len: usize| Bytes::from(vec![0; len]);
    let last = raft.propose(data(100)).unwrap();
    let refused = raft.propose_pair(data(100), data(101));
    assert!(matches!(refused, Err(ProposeError::TooManyUncommitted { .. })), "{refused:?}");
    assert_eq!(raft.last_index(), last);
    assert_eq!(raft.propose_pair(data(100), data(100)), Ok(last.next().next()));
}

#[test]
fn committed_entries_are_returned_in_size_limited_batches() {
    let mut config = Config::new(NodeId(1));
    config.committed_bytes_max = 10 * (100 + Entry::OVERHEAD_BYTES);
    let configuration = Configuration::of_voters([NodeId(1)]);
    let zero = (LogIndex(0), Term(0));
    let mut raft =
        Raft::new(config, HardState::default(), configuration, zero, Vec::new(), LogIndex(0))
            .unwrap();
    raft.campaign();
    settle(&mut raft);
    for _ in 0..25 {
        raft.propose(vec![0; 100].into()).unwrap();
    }
    let pages: Vec<usize> = settle(&mut raft).iter().map(|ready| ready.committed.len()).collect();
    assert_eq!(pages, [0, 10, 10, 5]);
}

#[test]
fn compaction_drops_only_applied_entries() {
    let mut raft = leader();
    for _ in 0..10 {
        raft.propose(vec![0; 100].into()).unwrap();
    }
    let persist = raft.ready().unwrap().persist.unwrap();
    assert_eq!(raft.compact(LogIndex(11)), LogIndex(1));
    raft.persisted(persist.token);
    settle(&mut raft);
    assert_eq!(raft.compact(LogIndex(6)), LogIndex(6));
    assert_eq!(raft.log_bytes(), 5 * (100 + Entry::OVERHEAD_BYTES));
    assert_eq!(raft.term_at(LogIndex(6)), Some(Term(1)));
    assert_eq!(raft.term_at(LogIndex(5)), None);
    assert_eq!(raft.compact(LogIndex(3)), LogIndex(6));
    assert_eq!(raft.compact(LogIndex(99)), LogIndex(11));
    assert_eq!(raft.log_bytes(), 0);
    raft.propose(Bytes::from_static(b"goes on")).unwrap();
    assert_eq!(settle(&mut raft).iter().map(|ready| ready.committed.len()).sum::<usize>(), 1);
}

#[test]
fn restarted_member_applies_committed_entries_and_campaigns_in_next_term() {
    let entry = |index, term| Entry {
        term: Term(term),
        index: LogIndex(index),
        kind: EntryKind::Normal,
        data: Bytes::new(),
    };
    let hard_state = HardState { term: Term(3), vote: Some(NodeId(1)), commit: LogIndex(6) };
    let mut raft = Raft::new(
        Config::new(NodeId(1)),
        hard_state,
        Configuration::of_voters([NodeId(1)]),
        (LogIndex(4), Term(2)),
        vec![entry(5, 2), entry(6, 3), entry(7, 3)],
        LogIndex(5),
    )
    .unwrap();
    let ready = raft.ready().unwrap();
    assert_eq!(ready.committed, [entry(6, 3)]);
    assert_eq!(ready.persist, None);
    raft.campaign();
    raft.applied(LogIndex(6));
    let committed: Vec<Entry> =
        settle(&mut raft).into_iter().flat_map(|ready| ready.committed).collect();
    assert_eq!(committed, [entry(7, 3), entry(8, 4)]);
    assert_eq!(raft.term(), Term(4));
}

#[test]
fn election_waits_until_committed_configuration_changes_are_applied() {
    let change = ConfChange::of(ChangeStep::AddLearner(NodeId(2)));
    let entry = Entry {
        term: Term(1),
        index: LogIndex(1),
        kind: EntryKind::ConfChange,
        data: change.encode(),
    };
    let hard_state = HardState { term: Term(1), vote: None, commit: LogIndex(1) };
    let configuration = Configuration::of_voters([NodeId(1)]);
    let zero = (LogIndex(0), Term(0));
    let mut raft = Raft::new(
        Config::new(NodeId(1)),
        hard_state,
        configuration,
        zero,
        vec![entry],
        LogIndex(0),
    )
    .unwrap();
    raft.campaign();
    assert_eq!(raft.role(), Role::Follower);
    let ready = raft.ready().unwrap();
    assert_eq!(ready.committed.len(), 1);
    raft.apply_conf_change(LogIndex(1), &change).unwrap();
    assert_eq!(raft.role(), Role::Candidate);
    assert!(raft.configuration().is_learner(NodeId(2)));
}

#[test]
fn restoring_an_inconsistent_log_fails_with_specific_error() {
    let entry = |index, term| Entry {
        term: Term(term),
        index: LogIndex(index),
        kind: EntryKind::Normal,
        data: Bytes::new(),
    };
    let start = |hard_state: HardState, entries: Vec<Entry>, applied: u64| {
        let configuration = Configuration::of_voters([NodeId(1)]);
        let log_start = (LogIndex(4), Term(2));
        Raft::new(
            Config::new(NodeId(1)),
            hard_state,
            configuration,
            log_start,
            entries,
            LogIndex(applied),
        )
        .err()
    };
    let hard_state = HardState { term: Term(3), vote: None, commit: LogIndex(5) };
    assert_eq!(start(hard_state, vec![entry(5, 2)], 4), None);
    assert_eq!(
        start(hard_state, vec![entry(6, 2)], 4),
        Some(RestoreError::Gap { expected: LogIndex(5), found: LogIndex(6) })
    );
    for term in [1, 4] {
        assert_eq!(
            start(hard_state, vec![entry(5, term)], 4),
            Some(RestoreError::TermOrder { index: LogIndex(5), term: Term(term) })
        );
    }
    assert_eq!(
        start(hard_state, vec![], 4),
        Some(RestoreError::CommitBeyondLog { commit: LogIndex(5), last: LogIndex(4) })
    );
    for applied in [3, 6] {
        let error = start(hard_state, vec![entry(5, 2)], applied);
        assert!(matches!(error, Some(RestoreError::AppliedOutsideLog { .. })), "{error:?}");
    }
}

#[test]
fn message_with_term_above_maximum_is_rejected() {
    let mut raft = leader();
    let term = raft.term();
    let committed = LogPosition::default();
    let body = Body::VoteResponse { granted: false, committed };
    for far in [(1 << 62) + 1, u64::MAX] {
        let message =
            Message { from: NodeId(2), to: raft.id(), term: Term(far), body: body.clone() };
        assert!(matches!(raft.step(message), Err(StepError::Malformed { .. })));
        assert_eq!(raft.term(), term);
    }
}

#[test]
fn append_that_contradicts_a_committed_entry_is_an_error() {
    let entry = |index, term| Entry {
        index: LogIndex(index),
        term: Term(term),
        kind: EntryKind::Normal,
        data: Bytes::new(),
    };
    let configuration = Configuration::of_voters([NodeId(1), NodeId(2)]);
    let hard_state = HardState { term: Term(5), vote: None, commit: LogIndex(2) };
    let (start, log) = ((LogIndex(0), Term(0)), vec![entry(1, 1), entry(2, 5)]);
    let config = Config::new(NodeId(1));
    let mut raft = Raft::new(config, hard_state, configuration, start, log, LogIndex(0)).unwrap();

    // The sender's entry 2 has another term, so its entry 3 cannot follow the local entry 2.
    let entries = vec![entry(2, 2), entry(3, 2)];
    let body = Body::Append { prev: entry(1, 1).position(), commit: LogIndex(3), entries };
    let result = raft.step(Message { from: NodeId(2), to: NodeId(1), term: Term(6), body });
    assert!(matches!(result, Err(StepError::Diverged { .. })), "{result:?}");
}

#[test]
fn snapshot_with_index_above_maximum_is_rejected() {
    let mut raft = leader();
    let position = LogPosition { index: LogIndex(u64::MAX), term: raft.term() };
    let configuration = Configuration::of_voters([NodeId(1), NodeId(2)]);
    let body = Body::Snapshot { snapshot: SnapshotMeta { position, configuration } };
    let message = Message { from: NodeId(2), to: raft.id(), term: Term(9), body };
    assert!(matches!(raft.step(message), Err(StepError::Malformed { .. })));
}
