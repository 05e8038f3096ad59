//! Infers from the records of a durable state machine which layers wrote them.

use super::records::{Records, Stored};
use super::worker::Worker;
use crate::LogIndex;
use crate::limits::LAYER_SAMPLE_ENTRIES;
use crate::machine::layers::Layer;
use crate::machine::layers::detect::{self, Mismatch};

impl Worker {
    /// Looks for evidence that the files were written with other sessions or timers. The machine
    /// must not be open. Errors are left for [`Worker::open`] to report.
    pub(crate) async fn find_other_layers(&self) -> Option<Mismatch> {
        let (files, shard) = (self.host().files.clone(), self.shard());
        let layers = self.machine().layers().to_vec();
        let find = move || {
            let (_, stored) = Records::decode(files.open(shard).ok()?.records().ok()?).ok()?;
            compare(&layers, &stored)
        };
        self.run(move || Ok(find())).await.ok()?
    }
}

fn compare(layers: &[Layer], Stored { base, journal }: &Stored) -> Option<Mismatch> {
    if base.is_empty() {
        let entries = journal
            .iter()
            .flat_map(|item| item.indexes.clone().map(|index| (LogIndex(index), item.payload())));
        return detect::in_journal(layers, entries.take(LAYER_SAMPLE_ENTRIES).collect());
    }
    let found: Vec<_> = base.iter().filter_map(|chunk| Layer::of_magic(chunk)).collect();
    let missing = layers.iter().find(|layer| layer.is_strict() && !found.contains(layer));
    let missing = missing.map(|layer| Mismatch::Lacks(*layer, LogIndex(0)));
    detect::in_snapshot(layers, &found).map(Mismatch::Uses).or(missing)
}
