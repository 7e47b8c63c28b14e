//! The messages of linearizable buckets: one of each form.

use bytes::Bytes;
use quorate_protocol::{
    AcceptorReport, AcceptorRow, Ballot, BucketId, ConsensusRequest, KeyChange, LogEntry, Phase,
    Proposal, ReplicaReply, ReplicaRequest, VnodeId, Vote,
};

const BALLOT: Ballot = Ballot {
    round: 3,
    attempt: u64::MAX,
};

fn proposal() -> Proposal {
    let changes = vec![KeyChange {
        bucket: BucketId([0xb0; 16]),
        key: Bytes::from_static(b"ann"),
        record: Bytes::from_static(&[1, 0, 0]),
    }];
    Proposal {
        ballot: BALLOT,
        sequence: 1_800_000_000_000_000,
        log: vec![LogEntry { changes }],
    }
}

/// The state of an acceptor.
pub(crate) fn report() -> AcceptorReport {
    AcceptorReport {
        row: AcceptorRow {
            promised: BALLOT,
            accepted: proposal(),
        },
        is_intact: true,
    }
}

/// A request of each phase, with a name.
pub(crate) fn requests(vnode: VnodeId) -> [(&'static str, ReplicaRequest); 2] {
    let request = |phase| ReplicaRequest::Consensus(Box::new(ConsensusRequest { vnode, phase }));
    let prepare = Phase::Prepare {
        ballot: BALLOT,
        known: proposal().version(),
        bytes_max: 16_384,
    };
    let accept = Phase::Accept {
        proposal: proposal(),
        chosen: 1,
        uses_reserve: true,
        buckets: vec![BucketId([0xb0; 16])],
    };
    [
        ("consensus-prepare", request(prepare)),
        ("consensus-accept", request(accept)),
    ]
}

/// Each vote, with a name.
pub(crate) fn replies() -> [(&'static str, ReplicaReply); 4] {
    let votes = [
        ("vote-promised", Vote::Promised(Box::new(proposal()))),
        ("vote-accepted", Vote::Accepted),
        ("vote-rejected", Vote::Rejected(BALLOT)),
        ("vote-log-too-large", Vote::LogTooLarge(70_000)),
    ];
    votes.map(|(name, vote)| (name, ReplicaReply::Vote(vote)))
}
