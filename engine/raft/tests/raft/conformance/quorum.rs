//! Runs etcd's `quorum/` test files, which cover commit indexes and vote results of majorities and
//! joint majorities. Every case must match exactly.

use std::collections::BTreeMap;

use coracle_base::LogIndex;
use coracle_raft::quorum::{
    VoteResult, joint_committed, joint_vote, majority_committed, majority_vote,
};

use super::datadriven::{Case, parse};

/// One case from etcd's quorum test files.
struct Question {
    incoming: Vec<u64>,
    /// The outgoing voters of a joint configuration, or `None` if it is not joint.
    outgoing: Option<Vec<u64>>,
    values: Vec<String>,
}

impl Question {
    fn new(case: &Case) -> Self {
        let outgoing = case.values("cfgj").map(|values| match values {
            [zero] if zero == "zero" => Vec::new(),
            _ => case.numbers("cfgj"),
        });
        let values = case.values("idx").or(case.values("votes")).unwrap_or_default().to_vec();
        Self { incoming: case.numbers("cfg"), outgoing, values }
    }

    /// Pairs each voter with its acknowledged index or vote, in the order in which voters are
    /// listed.
    fn by_voter(&self) -> BTreeMap<u64, &str> {
        let mut values = self.values.iter();
        let mut map = BTreeMap::new();
        for id in self.incoming.iter().chain(self.outgoing.iter().flatten()) {
            map.entry(*id).or_insert_with(|| values.next().map_or("_", String::as_str));
        }
        map
    }

    fn committed(&self) -> String {
        let values = self.by_voter();
        let indexes = |voters: &[u64]| -> Vec<LogIndex> {
            voters.iter().map(|id| LogIndex(values[id].parse().unwrap_or(0))).collect()
        };
        let index = match &self.outgoing {
            None => majority_committed(&mut indexes(&self.incoming)),
            Some(outgoing) => joint_committed(&mut indexes(&self.incoming), &mut indexes(outgoing)),
        };
        if index == LogIndex(u64::MAX) { "∞".to_owned() } else { index.to_string() }
    }

    fn vote(&self) -> String {
        let values = self.by_voter();
        let votes = |voters: &[u64]| -> Vec<Option<bool>> {
            let vote = |id| match values[id] {
                "y" => Some(true),
                "n" => Some(false),
                "_" => None,
                other => panic!("vote {other:?}"),
            };
            voters.iter().map(vote).collect()
        };
        let result = match &self.outgoing {
            None => majority_vote(votes(&self.incoming)),
            Some(outgoing) => joint_vote(votes(&self.incoming), votes(outgoing)),
        };
        match result {
            VoteResult::Pending => "VotePending",
            VoteResult::Lost => "VoteLost",
            VoteResult::Won => "VoteWon",
        }
        .to_owned()
    }
}

#[test]
#[ignore = "needs etcd's test data"]
fn quorums_agree_with_etcd() {
    let files = super::files("quorum");
    let mut count = 0;
    for file in &files {
        for case in parse(&file.text) {
            let question = Question::new(&case);
            let found = match case.name.as_str() {
                "committed" => question.committed(),
                "vote" => question.vote(),
                other => panic!("{}:{}: unknown command {other:?}", file.name, case.line),
            };
            // The expected output ends with the answer. Skip the diagram that precedes it.
            let answer = case.expected.last().unwrap().rsplit('>').next().unwrap();
            assert_eq!(found, answer, "{}:{}: {}", file.name, case.line, case.text);
            count += 1;
        }
    }
    super::say(&format!("quorum: {count} cases in {} files, all equal", files.len()));
    assert!(count > 0, "there are files, but no cases in them");
}
