//! Answers an operator's [questions](crate::inspection) about the fields and tables of a typed machine.

use std::collections::BTreeSet;
use std::iter;

use bytes::BytesMut;
use coracle_shard::machine::versions;
use coracle_tables::row_map::Order;

use super::OpenTables;
use super::layout::TableId;
use crate::inspection::{Request, TableName, put_failure, put_page};
use crate::limits::{INSPECTED_FIELDS_BYTES_MAX, INSPECTED_TABLES_MAX};
use crate::typed::rows::{Rows, first_row, past};

impl OpenTables {
    #[cold]
    pub(crate) fn inspect(
        &self,
        rows: &dyn Rows,
        encode_fields: &dyn Fn() -> Result<Vec<u8>, String>,
        request: Request,
        reply: &mut BytesMut,
    ) {
        match request {
            Request::Fields => {
                let fields = encode_fields().and_then(|bytes| match bytes.len() {
                    ..=INSPECTED_FIELDS_BYTES_MAX => Ok(("", bytes)),
                    size => Err(format!("its fields have {size} bytes, which is too much to show")),
                });
                put_page(iter::once(fields), 1, reply);
            }
            Request::Tables => {
                let pairs = self.all(rows).into_iter().map(|it| Ok((it.name, it.keys)));
                put_page(pairs, INSPECTED_TABLES_MAX as u32, reply);
            }
            Request::Rows { table: TableName { name, keys }, start, limit } => {
                if let Err(reason) =
                    self.put_rows(rows, TableId { name, keys }, &start, limit, reply)
                {
                    put_failure(&reason, reply);
                }
            }
        }
    }

    /// Returns the declared tables, and the first of the others that have rows.
    fn all(&self, rows: &dyn Rows) -> BTreeSet<TableId> {
        let declared = self.program().tables_at(versions::in_effect());
        // The fields of a machine on disk come before all tables, and no name starts with the byte 255.
        let home_from = |start: &[u8]| {
            TableId::of_row(&first_row(rows, start, &[u8::MAX; 2], Order::Ascending)?.0)
        };
        let homes = iter::successors(home_from(&[1]), |home| home_from(&past(&home.prefix())));
        let stored = homes.filter_map(|home| self.layout().table_in(&home).cloned());
        stored
            .take(INSPECTED_TABLES_MAX + 1)
            .chain(declared.iter().map(|it| it.id.clone()))
            .collect()
    }

    fn put_rows(
        &self,
        rows: &dyn Rows,
        table: TableId,
        start: &[u8],
        limit: u32,
        reply: &mut BytesMut,
    ) -> Result<(), String> {
        let home = self.layout().home_of(&table);
        let (prefix, is_converted) = (home.prefix(), self.layout().converted.contains_key(home));
        let open = is_converted.then(|| self.resolve(table.clone(), &self.declared(&table)?.table));
        let open = open.transpose()?;
        let mut scan = rows.scan(&[&prefix, start].concat(), &past(&prefix), Order::Ascending);
        let pairs = iter::from_fn(|| {
            let (key, mut value) =
                scan.next().map(|it| (it.0[prefix.len()..].to_vec(), it.1.to_vec()))?;
            let current = open.as_ref().map_or(Ok(()), |open| self.make_current(open, &mut value));
            Some(current.map(|()| (key, value)))
        });
        put_page(pairs, limit, reply);
        Ok(())
    }
}
