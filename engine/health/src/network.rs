//! Decides which nodes are up and which links work.
//!
//! Only *witnesses* are believed about other nodes: members that belong to the cluster and sent a
//! report. A removed node is ignored by the others, so to it they all seem to be down.

use std::collections::{BTreeMap, BTreeSet};

use super::{Observation, text};
use crate::problem::{Kind, Problem};
use crate::report::{Link, Report};

pub(super) struct Network<'a> {
    pub(super) observation: &'a Observation,
    witnesses: BTreeMap<u64, &'a Report>,
    up: BTreeSet<u64>,
}

impl<'a> Network<'a> {
    pub(super) fn new(observation: &'a Observation) -> Self {
        let reports = observation.reports.values().flatten();
        let witnesses = reports.filter(|report| !report.is_removed && report.waits_for.is_none());
        let witnesses: BTreeMap<_, _> = witnesses.map(|report| (report.node, report)).collect();
        let links = witnesses.values().flat_map(|report| &report.links);
        let reached = links.filter(|(_, link)| **link != Link::Down).map(|(node, _)| *node);
        let up = reached.chain(witnesses.keys().copied()).collect();
        Self { observation, witnesses, up }
    }

    pub(super) fn witnesses(&self) -> impl Iterator<Item = &'a Report> {
        self.witnesses.values().copied()
    }

    pub(super) fn witness(&self, node: u64) -> Option<&'a Report> {
        self.witnesses.get(&node).copied()
    }

    /// Returns whether anything can be said about the cluster as a whole.
    pub(super) fn is_known(&self) -> bool {
        !self.witnesses.is_empty() && !self.observation.members.is_empty()
    }

    pub(super) fn is_member(&self, node: u64) -> bool {
        self.observation.members.contains_key(&node)
    }

    pub(super) fn is_up(&self, node: u64) -> bool {
        self.up.contains(&node) && !self.is_waiting(node)
    }

    pub(super) fn is_waiting(&self, node: u64) -> bool {
        matches!(self.observation.reports.get(&node), Some(Ok(report)) if report.waits_for.is_some())
    }

    /// Returns whether `node` is up and may have replicas that it did not report.
    pub(super) fn is_opaque(&self, node: u64) -> bool {
        let is_hung = |report: &Report| report.cores.iter().any(|core| core.is_hung);
        self.is_up(node) && self.witness(node).is_none_or(is_hung)
    }

    /// Returns whether `node` is up and has not closed its own connections.
    pub(super) fn wants_links(&self, node: u64) -> bool {
        self.is_up(node) && !self.witness(node).is_some_and(Report::has_withdrawn)
    }

    /// Returns false if either node reports that it is not connected to the other.
    pub(super) fn is_linked(&self, a: u64, b: u64) -> bool {
        let link = |from, to| self.witness(from)?.links.get(&to);
        [link(a, b), link(b, a)].into_iter().flatten().all(|link| *link == Link::Up)
    }

    /// Returns the number of committed entries that `node` lacks, according to the leaders.
    pub(super) fn lag(&self, node: u64) -> u64 {
        let each = self.witnesses().filter_map(|report| report.lag.get(&node).copied());
        each.fold(0, u64::saturating_add)
    }

    /// Returns the problems of nodes and links. Members can be replaced only if `has_quorum`.
    pub(super) fn problems(&self, has_quorum: bool) -> Vec<Problem> {
        if !self.is_known() {
            return Vec::new();
        }
        let members = self.observation.members.keys().copied();
        let absent = members.clone().filter_map(|node| self.absence(node, has_quorum));
        let flapping = members.filter_map(|node| self.flapping(node));
        absent.chain(flapping).chain(self.failed_links()).collect()
    }

    fn absence(&self, node: u64, has_quorum: bool) -> Option<Problem> {
        let report = self.observation.reports.get(&node);
        if report.is_some_and(Result::is_ok) {
            return None;
        }
        if self.is_up(node) {
            // A node that was not asked is not at fault.
            let reason = report?.as_ref().err()?;
            let text = format!("Node {node} is connected, but sends no health report: {reason}.");
            let advice = "The state of its replicas is not known. Check its log and its /readyz.";
            return Some(Problem::new(Kind::NoReport, [node], text, advice));
        }
        let error = report.and_then(|it| it.as_ref().err());
        let error = error.map(|error| format!(" ({error})")).unwrap_or_default();
        let text = format!("Node {node} is down or unreachable at {}{error}.", self.address(node));
        let advice = match has_quorum {
            true => {
                "Start it or check the network. If it is lost, use coraclectl replace. With the \
                 balancer on, use coraclectl shrink instead."
            }
            false => "Start it or check the network.",
        };
        Some(Problem::new(Kind::NodeDown, [node], text, advice))
    }

    fn flapping(&self, node: u64) -> Option<Problem> {
        let failures = self.witnesses().filter_map(|report| report.flapping.get(&node)).max()?;
        let text =
            format!("Node {node} keeps failing: contact was lost {failures} times recently.");
        let advice = "Check its log, its machine and its network.";
        Some(Problem::new(Kind::Flapping, [node], text, advice))
    }

    /// Returns the failed links, attributed to as few nodes as possible.
    fn failed_links(&self) -> Vec<Problem> {
        let members = self.observation.members.keys().copied();
        let mut nodes: BTreeSet<u64> = members.filter(|node| self.wants_links(*node)).collect();
        let mut found = Vec::new();
        loop {
            let cut_from =
                |a: &u64| nodes.iter().filter(|b| !self.is_linked(*a, **b)).copied().collect();
            let each = nodes.iter().rev().map(|node| (*node, cut_from(node)));
            let worst = each.max_by_key(|(_, others): &(u64, Vec<u64>)| others.len());
            let Some((node, others)) = worst.filter(|(_, others)| !others.is_empty()) else {
                return found;
            };
            nodes.remove(&node);
            let text = match &others[..] {
                [other] => format!("The link between nodes {node} and {other} is down."),
                _ => format!("The links from node {node} to {} are down.", text::nodes(&others)),
            };
            let addresses: Vec<_> = others.iter().map(|other| self.address(*other)).collect();
            let advice = format!(
                "The nodes are running. Check the network and firewall between {} and {}. If they \
                 refuse each other, their logs say why.",
                self.address(node),
                addresses.join(", ")
            );
            found.push(Problem::new(
                Kind::LinkDown,
                others.into_iter().chain([node]),
                text,
                advice,
            ));
        }
    }

    fn address(&self, node: u64) -> &str {
        self.observation.members.get(&node).map_or("", String::as_str)
    }
}
