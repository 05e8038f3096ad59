//! Describes the kinds of an [`App`] to clients and peers, and compares it with their descriptions.

use bytes::Bytes;
use coracle_engine::core::CreatedShards;
use coracle_shard::directory::Definition;

use super::{App, Commitments, Kind};
use crate::catalog::messages::{decode, encode};
use crate::shards::{AppReport, Calls, KindReport, ShardSpec};

impl App {
    /// Returns true if this program would let a created shard send messages.
    pub(crate) fn sends_from(&self, spec: &ShardSpec) -> bool {
        let kind = self.kinds.get(&spec.kind).and_then(|kind| kind.resolve(&spec.parameters));
        kind.is_some_and(|kind| kind.sends())
    }

    /// Describes the kind of a created shard.
    pub(crate) fn report_on(&self, shard: &Definition) -> Option<KindReport> {
        Some(self.report(&shard.kind, self.kinds.get(&shard.kind)?, Some(&shard.parameters)))
    }

    fn report(&self, name: &str, kind: &Kind, parameters: Option<&[u8]>) -> KindReport {
        let machine = kind.signature(parameters);
        let sends = match parameters {
            Some(given) => Some(kind.resolve(given).is_some_and(|it| it.sends())),
            None => kind.place().map(|_| kind.sends()),
        };
        let all = self.all_kinds().map(|kind| kind.signature(None));
        let others = all.filter(|it| it.calls == Calls::Typed && *it != machine).collect();
        KindReport { name: name.to_owned(), machine, others, sends }
    }

    /// Fails if each of the `members`, given by address and description, contradicts this application.
    /// If only some do, those may be the ones that are wrong.
    pub(crate) fn compare(&self, members: &[(String, Bytes)]) -> Result<(), String> {
        let (own, mut result) = (Commitments::of(self), Ok(()));
        for (address, description) in members {
            let report: AppReport = decode(description).unwrap_or_default();
            let Some((theirs, ours)) = Commitments(report.commitments).conflict(&own) else {
                return Ok(());
            };
            result = Err(format!(
                "the member at {address} runs an application with {theirs}, not {ours}: give all \
                 nodes the same kinds, in the same order"
            ));
        }
        result
    }
}

/// Makes a core describe this application, and refuse peers that contradict it.
#[must_use]
pub fn describe_in(app: &App, shards: CreatedShards) -> CreatedShards {
    let fixed =
        app.named_fixed().map(|(ids, name, kind)| (ids.clone(), app.report(name, kind, Some(&[]))));
    let groups = app.groups.iter().filter_map(|(name, size)| {
        Some((name.clone(), (*size, app.report(name, app.kinds.get(name)?, Some(&[])))))
    });
    let report = AppReport {
        fixed: fixed.collect(),
        commitments: Commitments::of(app).0,
        groups: groups.collect(),
        kinds: app
            .kinds
            .iter()
            .map(|(name, it)| (name.clone(), app.report(name, it, None)))
            .collect(),
    };
    let versions = app.kinds.iter().filter_map(|(name, it)| Some((name.clone(), it.version?)));
    shards
        .with_versions(versions.collect())
        .with_fixed_kinds(app.fixed_kinds())
        .with_application(Commitments::listed(app), encode(&report))
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::typed::machine::Machine;
    use crate::typed::{Context, Tables};

    #[derive(Default, Serialize, Deserialize)]
    struct Idle;

    impl Machine for Idle {
        type Command = ();
        type Query = ();
        type Reply = ();
        type Error = ();

        fn apply(&mut self, _: &mut Context<Self>, (): ()) -> Result<(), ()> {
            Ok(())
        }

        fn query(&self, _: &Tables, (): ()) -> Result<(), ()> {
            Ok(())
        }
    }

    #[test]
    fn a_kind_with_parameters_sends_unless_it_or_its_choice_forbids_that() {
        let open = Kind::with_parameters(|given| match given {
            b"quiet" => Ok(Kind::of::<Idle>().without_messages()),
            _ => Ok(Kind::of::<Idle>()),
        });
        let closed = open.clone().without_messages();
        let sends = |kind, given: Option<&[u8]>| App::new().report("kind", kind, given).sends;
        assert_eq!(sends(&open, Some(b"loud")), Some(true));
        assert_eq!(sends(&open, Some(b"quiet")), Some(false));
        assert_eq!(sends(&closed, Some(b"loud")), Some(false));
        // Clients ask a replica for the machine only if this is unknown.
        assert_eq!([sends(&open, None), sends(&closed, None)], [None, None]);
    }
}
