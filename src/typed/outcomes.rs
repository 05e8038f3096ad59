//! Applies the [outcomes](coracle_shard::machine::outcome) of a typed machine to its committed state. That calls
//! no `apply`, so it has the same effect in every release of the program.

use std::ops::DerefMut;

use bytes::Bytes;
use coracle_base::LogIndex;
use coracle_shard::machine::outcome::{self, Record, Request, Verdict};
use coracle_shard::machine::versions;
use coracle_shard::machine::versions::scope;
use coracle_shard::services::{effects, recorded};

use super::hosted::is_hosted;
use super::lookahead::{Committed, Lookahead};
use super::machine::Machine;
use super::rows::Rows;
use super::runner::{Runner, decode_fields};

/// The state of a replica that has had an outcome.
pub(super) struct Outcomes<M> {
    /// The fields of the last outcome that had any, and its entry until they are decoded.
    fields: Vec<u8>,
    undecoded: Option<LogIndex>,
    lookahead: Option<Box<Lookahead<M>>>,
}

impl<M: Machine, F: DerefMut<Target = M> + 'static> Runner<M, F> {
    /// Returns the state for outcomes. The program must not have other types than the shard has recorded.
    #[inline]
    fn outcomes(&mut self) -> &mut Outcomes<M> {
        if self.outcomes.is_none() {
            self.check_types();
        }
        let new = || Box::new(Outcomes { fields: Vec::new(), undecoded: None, lookahead: None });
        self.outcomes.get_or_insert_with(new)
    }

    /// Returns the size of the fields in the last outcome that had any.
    pub(super) fn logged_field_bytes(&self) -> usize {
        self.outcomes.as_ref().map_or(0, |outcomes| outcomes.fields.len())
    }

    /// Applies the `outcome` in the entry at `index`, and passes its reply to `answer`. The fields are up to date
    /// only after [`Runner::settle`].
    #[inline]
    pub(super) fn apply_outcome(
        &mut self,
        rows: &mut dyn Rows,
        index: LogIndex,
        outcome: &[u8],
        answer: impl FnOnce(&[u8]),
    ) {
        self.outcomes();
        if scope::has_unreadable() {
            return;
        }
        let joined = outcome::end_of_parts(outcome).map(recorded::join_parts);
        match self.apply_records(rows, index, joined.as_deref().unwrap_or(outcome)) {
            Ok((Verdict::Applied, reply)) => answer(reply),
            Ok((verdict, reply)) => {
                effects::note_refusal(index, verdict, &|| Bytes::copy_from_slice(reply));
                answer(reply);
            }
            Err(reason) => versions::unreadable(index, &reason),
        }
    }

    fn apply_records<'a>(
        &mut self,
        rows: &mut dyn Rows,
        index: LogIndex,
        outcome: &'a [u8],
    ) -> Result<(Verdict, &'a [u8]), String> {
        let (mut rest, mut has_rows) = (outcome.get(1..).unwrap_or_default(), false);
        loop {
            match Record::take(&mut rest).ok_or("its outcome is malformed")? {
                Record::Row(key, value) => {
                    if M::VERSION > 1 {
                        self.tables.rehearse_stored_write(rows, key, value);
                    }
                    if is_hosted::<M>() {
                        self.tables.check_declared(key)?;
                    }
                    rows.set_committed(key, value);
                    has_rows = true;
                }
                Record::Fields(bytes) => {
                    let outcomes = self.outcomes();
                    bytes.clone_into(&mut outcomes.fields);
                    outcomes.undecoded = Some(index);
                    self.note_field_bytes(bytes.len());
                }
                Record::Descriptions(bytes) => self.tables.descriptions.replace(bytes)?,
                Record::NeedsVersion(version) => self.tables.check_version(version)?,
                Record::Effect(effect) => recorded::repeat(effect).map_err(|error| {
                    format!("this replica differs from the leader that has run it: {error}")
                })?,
                Record::End(verdict, reply) => {
                    if has_rows {
                        rows.end_command(true);
                    }
                    return Ok((verdict, reply));
                }
            }
        }
    }

    /// Decodes the fields of the last outcome, unless that is done.
    #[inline]
    pub(crate) fn settle(&mut self) {
        let Some(outcomes) = &mut self.outcomes else { return };
        let Some(index) = outcomes.undecoded.take() else { return };
        match decode_fields(&outcomes.fields) {
            Ok(fields) => *self.fields = fields,
            Err(reason) => versions::unreadable(index, &reason),
        }
    }

    /// Serves `request` with the committed `rows`. `old_fields` returns the fields as an older program has
    /// stored them, if they are known.
    #[inline]
    pub(crate) fn serve_outcomes(
        &mut self,
        rows: &dyn Rows,
        request: Request<'_>,
        old_fields: impl FnOnce(&F) -> Option<Vec<u8>>,
    ) {
        match request {
            Request::Begin => {
                self.check_types();
                let is_ahead = M::VERSION > versions::in_effect();
                let old_fields = if is_ahead { old_fields(&self.fields) } else { None };
                let lookahead = Box::new(Lookahead::new(&*self.fields, old_fields));
                self.outcomes().lookahead = Some(lookahead);
            }
            Request::Run(index, work, recorder) => {
                let Self { outcomes, tables, failures, .. } = self;
                let lookahead = outcomes.as_mut().and_then(|outcomes| outcomes.lookahead.as_mut());
                let lookahead =
                    lookahead.expect("the applier begins a lookahead before it uses one");
                lookahead.run(Committed { rows, tables, failures }, index, work, recorder);
            }
            Request::Advance { applied, recorded } => {
                if let Some(lookahead) = &mut self.outcomes().lookahead {
                    lookahead.advance(applied, recorded);
                }
            }
            Request::End => self.outcomes().lookahead = None,
            Request::Settle => self.settle(),
        }
    }
}
