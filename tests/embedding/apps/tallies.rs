//! One program, written for each kind of state. `V` is its version.
//!
//! | command | version | effect |
//! |---|---|---|
//! | `later` | 2 | sets a timer for a day. A machine on bytes replies with its id |
//! | `cancel ID` | 2 | cancels that timer, and replies 1 if it existed |
//! | `soon` | 2 | sets a timer that adds at once |
//! | any other | 1 | adds 1, and replies with the total; version 2 also emits the total |
//!
//! The migration to version 2 adds 1,000.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;
use std::{fs, io};

use coracle::bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle::digests::Digest;
use coracle::durable::{Commit, DiskUse, DurableMachine, MachineError, StateView};
use coracle::effects::{self, EffectError, TimerId};
use coracle::snapshot::{BufferedSnapshot, ChunkSink, Restore, SnapshotError, SnapshotStream};
use coracle::store::{Logic, LogicError, Reader, Transaction};
use coracle::versions::{Schema, in_effect};
use coracle::{
    Apply, Context, Emits, Gauges, Machine, StateMachine, Table, TableList, Tables, Timer, tables,
};
use serde::{Deserialize, Serialize};

const DAY: Duration = Duration::from_secs(86_400);
pub const MIGRATED: u64 = 1000;

fn version_of(command: &[u8]) -> u32 {
    if matches!(command, b"later" | b"soon") || command.starts_with(b"cancel ") { 2 } else { 1 }
}

const TOTAL: Table<u8, u64> = Table::new("total");

#[derive(Default, Serialize, Deserialize)]
pub struct TypedV1(Option<Timer>);

impl Machine for TypedV1 {
    const TABLES: TableList = tables![TOTAL];
    type Command = String;
    type Query = ();
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, _: String) -> Result<u64, String> {
        Ok(add(cx, 1)?)
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<u64, String> {
        Ok(tables.get(TOTAL, &0).unwrap_or(0))
    }
}

fn add(cx: &mut Context<impl Machine>, amount: u64) -> Result<u64, EffectError> {
    let total = cx.get(TOTAL, &0).unwrap_or(0) + amount;
    cx.insert(TOTAL, &0, &total).map(|()| total)
}

#[derive(Default, Serialize, Deserialize)]
pub struct Typed(Option<Timer>);

impl Emits for Typed {
    type Event = u64;
}

impl Machine for Typed {
    const VERSION: u32 = 2;
    const TABLES: TableList = tables![TOTAL];
    type Command = String;
    type Query = ();
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: String) -> Result<u64, String> {
        match &*command {
            "later" => self.0 = Some(cx.after(DAY, &"add".into())?),
            "cancel 0" => return Ok(self.0.is_some_and(|timer| cx.cancel(timer)).into()),
            "soon" => _ = cx.after(Duration::ZERO, &"add".into())?,
            _ => {
                let total = add(cx, 1)?;
                if in_effect() >= 2 {
                    cx.emit(&total)?;
                }
                return Ok(total);
            }
        }
        Ok(0)
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<u64, String> {
        TypedV1(None).query(tables, ())
    }

    fn version_of(command: &String) -> u32 {
        version_of(command.as_bytes())
    }

    fn migrate(&mut self, cx: &mut Context<Self>, _: u32) -> Result<(), EffectError> {
        add(cx, MIGRATED).map(drop)
    }

    fn gauges(&self, gauges: &mut Gauges) {
        gauges.add("waiting", u8::from(self.0.is_some()).into());
    }
}

#[derive(Clone, Copy, Default)]
pub struct InMemory<const V: u32>(u64);

impl<const V: u32> StateMachine for InMemory<V> {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        // The timer's command starts like an entry of the sessions, which must not see it.
        let set = |delay| effects::after(delay, b"\xe1").unwrap().0;
        reply.put_u64(match &entry.payload[..] {
            b"later" => set(DAY),
            command if let Some(id) = command.strip_prefix(b"cancel ") => {
                effects::cancel(TimerId(str::from_utf8(id).unwrap().parse().unwrap())).into()
            }
            b"soon" => set(Duration::ZERO),
            _ => {
                self.0 += 1;
                if in_effect() >= 2 {
                    effects::emit(self.0.to_be_bytes()).unwrap();
                }
                self.0
            }
        });
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        reply.put_u64(self.0);
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        Ok(Box::new(BufferedSnapshot::new(self.0.to_be_bytes().to_vec())))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        if let Restore::Chunk(chunk) = part {
            self.0 = u64::from_be_bytes(chunk.try_into().unwrap());
        }
        Ok(())
    }

    fn schema(&self) -> Schema {
        let schema = Schema::new(V).check(|command| Ok(version_of(command)));
        if V == 1 { schema } else { schema.with_time() }
    }

    fn migrate(&mut self, _: u32) {
        self.0 += MIGRATED;
    }

    fn digest(&self) -> Option<Digest> {
        Some(self.0.into())
    }

    fn is_self_contained(&self) -> bool {
        true
    }
}

pub struct InFile<const V: u32> {
    file: PathBuf,
    tally: InMemory<V>,
    records: BTreeMap<u64, Vec<u8>>,
}

impl<const V: u32> InFile<V> {
    pub fn open(dir: &Path) -> Result<Self, MachineError> {
        let file = dir.join("tally.json");
        let (total, records) = match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Default::default(),
            read => serde_json::from_slice(&read?).unwrap(),
        };
        Ok(Self { file, tally: InMemory(total), records })
    }
}

impl<const V: u32> DurableMachine for InFile<V> {
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError> {
        Ok(self.records.clone().into_iter().collect())
    }

    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) -> Result<(), MachineError> {
        self.tally.apply(entry, reply);
        Ok(())
    }

    fn commit(&mut self, commit: &Commit) -> Result<(), MachineError> {
        for (number, record) in commit.records.clone() {
            self.records.remove(&number);
            self.records.extend(record.map(|record| (number, record)));
        }
        Ok(())
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError> {
        self.tally.query(request, reply);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), MachineError> {
        Ok(fs::write(&self.file, serde_json::to_vec(&(self.tally.0, &self.records)).unwrap())?)
    }

    fn view(&mut self) -> Result<Box<dyn StateView>, MachineError> {
        Ok(Box::new(View(self.tally.0)))
    }

    fn clear(&mut self) -> Result<(), MachineError> {
        (self.tally, self.records) = Default::default();
        Ok(())
    }

    fn load(&mut self, chunk: &[u8]) -> Result<(), MachineError> {
        self.tally.restore(Restore::Chunk(chunk)).map_err(MachineError::failed)
    }

    fn disk_use(&self) -> DiskUse {
        DiskUse::default()
    }

    fn schema(&self) -> Schema {
        self.tally.schema()
    }

    fn migrate(&mut self, version: u32) -> Result<(), MachineError> {
        self.tally.migrate(version);
        Ok(())
    }
}

struct View(u64);

impl StateView for View {
    fn read(&self, _: &[u8], chunk: &mut ChunkSink<'_>) -> Result<Option<Vec<u8>>, MachineError> {
        chunk.put(&self.0.to_be_bytes()).unwrap();
        Ok(None)
    }

    fn digest(&self) -> Result<Option<Digest>, MachineError> {
        if self.0 == SLOW_TOTAL {
            SLOW_DIGESTS.fetch_add(1, SeqCst);
            while HOLDS_SLOW_DIGESTS.load(SeqCst) {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        Ok(Some(self.0.into()))
    }
}

/// The digest of this total is counted, and waits while a test holds it.
pub const SLOW_TOTAL: u64 = 77;
pub static SLOW_DIGESTS: AtomicU64 = AtomicU64::new(0);
pub static HOLDS_SLOW_DIGESTS: AtomicBool = AtomicBool::new(false);

pub struct InStore<const V: u32>;

fn stored(keys: &Reader) -> Result<u64, LogicError> {
    Ok(keys.get("total")?.map_or(0, |mut total| total.get_u64()))
}

impl<const V: u32> Logic for InStore<V> {
    fn apply(
        &self,
        entry: Apply<'_>,
        keys: &mut Transaction,
        reply: &mut BytesMut,
    ) -> Result<(), LogicError> {
        let mut tally = InMemory::<V>(stored(keys)?);
        tally.apply(entry, reply);
        Ok(keys.put("total", tally.0.to_be_bytes())?)
    }

    fn query(&self, _: &Bytes, keys: &Reader, reply: &mut BytesMut) -> Result<(), LogicError> {
        stored(keys).map(|total| reply.put_u64(total))
    }

    fn schema(&self) -> Schema {
        InMemory::<V>(0).schema()
    }

    fn migrate(&self, _: u32, keys: &mut Transaction) -> Result<(), LogicError> {
        Ok(keys.put("total", (stored(keys)? + MIGRATED).to_be_bytes())?)
    }
}
