//! Skips the values and metadata that Coracle does not store.

use std::io::BufRead;

use super::{Dialect, Reader, Result};

/// The size of a stream entry's id, where it is not stored as two numbers.
const ID_BYTES: u64 = 16;
const TIME_BYTES: u64 = 8;

impl<R: BufRead> Reader<R> {
    /// Skips a non-string key and returns its kind. Each kind has several encodings, with elements
    /// stored individually or packed into strings.
    pub(super) fn skip_key(&mut self, value_type: u8) -> Result<&'static str> {
        type Skip<R> = fn(&mut Reader<R>) -> Result<()>;
        let packed: Skip<R> = |this| this.skip_strings(1);
        let strings: Skip<R> = |this| this.each(|this| this.skip_strings(1));
        let (kind, skip_value): (_, Skip<R>) = match (value_type, self.dialect) {
            (1 | 14, _) => ("lists", strings),
            (10, _) => ("lists", packed),
            (18, _) => ("lists", |this| {
                this.each(|node| node.skip_numbers(1).and_then(|()| node.skip_strings(1)))
            }),
            (2, _) => ("sets", strings),
            (11 | 20, _) => ("sets", packed),
            (3, _) => ("sorted sets", |this| this.each(Self::skip_member_with_text_score)),
            (5, _) => ("sorted sets", |this| {
                this.each(|member| member.skip_strings(1).and_then(|()| member.skip(8)))
            }),
            (12 | 17, _) => ("sorted sets", packed),
            (4, _) => ("hashes", |this| this.each(|field| field.skip_strings(2))),
            (9 | 13 | 16, _) => ("hashes", packed),
            (7, _) => ("values of modules", Self::skip_module),
            (15, _) => ("streams", |this| this.skip_stream(1)),
            (19, _) => ("streams", |this| this.skip_stream(2)),
            (21, _) => ("streams", |this| this.skip_stream(3)),
            // Types 22 to 25 are hashes whose fields expire. The last two start with the earliest
            // expiry time.
            (22, Dialect::Valkey) => ("hashes", |this| {
                this.each(|field| field.skip_strings(2).and_then(|()| field.skip(TIME_BYTES)))
            }),
            (22, Dialect::Redis) => ("hashes", Self::skip_expiring_fields),
            (23, Dialect::Redis) => ("hashes", packed),
            (24, Dialect::Redis) => {
                ("hashes", |this| this.skip(TIME_BYTES).and_then(|()| this.skip_expiring_fields()))
            }
            (25, Dialect::Redis) => {
                ("hashes", |this| this.skip(TIME_BYTES).and_then(|()| this.skip_strings(1)))
            }
            (26, Dialect::Redis) => ("streams", |this| this.skip_stream(4)),
            (27, Dialect::Redis) => ("streams", |this| this.skip_stream(5)),
            (28, Dialect::Redis) => ("arrays", Self::skip_array),
            _ => return Err(self.damaged("unknown value type")),
        };
        self.skip_strings(1)?;
        skip_value(self).map(|()| kind)
    }

    fn skip_member_with_text_score(&mut self) -> Result<()> {
        self.skip_strings(1)?;
        // Three special lengths encode NaN and the infinities.
        let length = self.byte()?;
        self.skip(if length < 253 { length.into() } else { 0 })
    }

    fn skip_expiring_fields(&mut self) -> Result<()> {
        self.each(|field| field.skip_numbers(1).and_then(|()| field.skip_strings(2)))
    }

    /// Skips a stream: its entries, counters, and groups with their pending entries and consumers.
    ///
    /// | `revision` | adds |
    /// |---|---|
    /// | 2 | the counters from which the lag of a group is computed |
    /// | 3 | the time at which each consumer was last active |
    /// | 4 | the ids that idempotent producers have used |
    /// | 5 | the entries that consumers have returned to their group |
    fn skip_stream(&mut self, revision: u8) -> Result<()> {
        let skip_ids = |this: &mut Self| this.each(|id| id.skip(ID_BYTES));
        self.each(|node| node.skip_strings(2))?;
        self.skip_numbers(if revision >= 2 { 8 } else { 3 })?;
        self.each(|group| {
            group.skip_strings(1)?;
            group.skip_numbers(if revision >= 2 { 3 } else { 2 })?;
            group.each(|pending| {
                pending.skip(ID_BYTES + TIME_BYTES).and_then(|()| pending.skip_numbers(1))
            })?;
            group.each(|consumer| {
                consumer.skip_strings(1)?;
                consumer.skip(if revision >= 3 { 2 * TIME_BYTES } else { TIME_BYTES })?;
                skip_ids(consumer)
            })?;
            if revision >= 5 { skip_ids(group) } else { Ok(()) }
        })?;
        if revision >= 4 { self.skip_producers() } else { Ok(()) }
    }

    /// Skips a stream's idempotent producers, which are between two limits and two counters.
    fn skip_producers(&mut self) -> Result<()> {
        self.skip_numbers(2)?;
        self.each(|producer| {
            producer.skip_strings(1)?;
            producer.each(|entry| entry.skip_strings(1).and_then(|()| entry.skip_numbers(2)))
        })?;
        self.skip_numbers(2)
    }

    /// Skips a sparse array: an optional insert position, then type-tagged elements with their
    /// indices.
    fn skip_array(&mut self) -> Result<()> {
        let elements = self.number()?;
        if self.number()? != 0 {
            self.skip_numbers(1)?;
        }
        (0..elements).try_for_each(|_| {
            self.skip_numbers(1)?;
            match self.number()? {
                0 | 3 => self.skip_strings(1),
                1 | 2 => self.skip(8),
                _ => Err(self.damaged("unknown array element")),
            }
        })
    }

    /// Skips the metadata that modules have attached to the next key. Each item starts with the
    /// four bytes that identify its class.
    pub(super) fn skip_key_metadata(&mut self) -> Result<()> {
        self.each(|item| item.skip(4).and_then(|()| item.skip_module_fields()))
    }

    /// Skips the name and the slot ranges of an unfinished slot migration.
    pub(super) fn skip_slot_import(&mut self) -> Result<()> {
        self.skip_strings(1)?;
        self.each(|range| range.skip_numbers(2))
    }

    /// Skips the id of a module, and its data.
    pub(super) fn skip_module(&mut self) -> Result<()> {
        self.skip_numbers(1).and_then(|()| self.skip_module_fields())
    }

    fn skip_module_fields(&mut self) -> Result<()> {
        loop {
            match self.number()? {
                0 => return Ok(()),
                1 | 2 => self.skip_numbers(1)?,
                3 => self.skip(4)?,
                4 => self.skip(8)?,
                5 => self.skip_strings(1)?,
                _ => return Err(self.damaged("unknown module field")),
            }
        }
    }

    fn each(&mut self, element: impl Fn(&mut Self) -> Result<()>) -> Result<()> {
        (0..self.number()?).try_for_each(|_| element(self))
    }

    pub(super) fn skip_numbers(&mut self, count: usize) -> Result<()> {
        (0..count).try_for_each(|_| self.number().map(drop))
    }

    pub(super) fn skip_strings(&mut self, count: usize) -> Result<()> {
        (0..count).try_for_each(|_| self.string(0).map(drop))
    }
}
