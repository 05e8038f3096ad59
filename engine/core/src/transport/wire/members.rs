//! The body of a frame that carries a member table.
//!
//! It consists of a count followed by the records, ordered by id:
//!
//! ```text
//! | id u64 | version u64 | flags u8 | incarnation u128 | client port u16 | peer port u16 | client host | peer host | admin |
//! ```
//!
//! Hosts are length-prefixed strings. Flag 1 marks a removed member, flag 2 the presence of an
//! incarnation, and flag 4 the presence of an admin address. Absent fields are zero or empty. The
//! body starts with the cluster identity, encoded as in a handshake.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_base::NodeId;

use crate::identity::ClusterIdentity;
use crate::limits::{HOST_BYTES_MAX, MEMBER_RECORDS_MAX};
use crate::transport::members::{MemberList, MemberRecord};
use crate::transport::wire::body::{Problem, finish, get_u16, get_u64};
use crate::transport::wire::hello::{decode_identity, decode_text, encode_identity, encode_text};

const REMOVED: u8 = 1;
const INCARNATION: u8 = 2;
const ADMIN: u8 = 4;

pub(crate) fn encode<'a>(
    identity: Option<ClusterIdentity>,
    records: impl ExactSizeIterator<Item = &'a MemberRecord>,
    out: &mut BytesMut,
) {
    encode_identity(identity, out);
    // If the count overflows, the body is too long and is rejected anyway.
    out.put_u16_le(u16::try_from(records.len()).unwrap_or(u16::MAX));
    for record in records {
        let flag = |set: bool, flag: u8| if set { flag } else { 0 };
        out.put_u64_le(record.id.0);
        out.put_u64_le(record.version);
        out.put_u8(
            flag(record.removed, REMOVED)
                | flag(record.incarnation.is_some(), INCARNATION)
                | flag(record.admin.is_some(), ADMIN),
        );
        out.put_u128_le(record.incarnation.unwrap_or(0));
        out.put_u16_le(record.client_port);
        out.put_u16_le(record.peer_port);
        encode_text(&record.client_host, HOST_BYTES_MAX, out);
        encode_text(&record.peer_host, HOST_BYTES_MAX, out);
        encode_text(record.admin.as_deref().unwrap_or(""), HOST_BYTES_MAX, out);
    }
}

pub(crate) fn decode(mut body: Bytes) -> Result<MemberList, Problem> {
    let identity = decode_identity(&mut body)?;
    let count = usize::from(get_u16(&mut body)?);
    if count > MEMBER_RECORDS_MAX {
        return Err(Problem("more members than a member table holds"));
    }
    let mut records: Vec<MemberRecord> = Vec::with_capacity(count);
    for _ in 0..count {
        let record = decode_record(&mut body)?;
        if records.last().is_some_and(|before| before.id >= record.id) {
            return Err(Problem("members are not sorted by id"));
        }
        if let Some(flaw) = record.flaw() {
            return Err(Problem(flaw));
        }
        records.push(record);
    }
    finish(&body)?;
    Ok(MemberList { identity, records })
}

fn decode_record(body: &mut Bytes) -> Result<MemberRecord, Problem> {
    let id = NodeId(get_u64(body)?);
    let version = get_u64(body)?;
    let flags = body.try_get_u8().map_err(|_| Problem::SHORT)?;
    let incarnation = body.try_get_u128_le().map_err(|_| Problem::SHORT)?;
    let (client_port, peer_port) = (get_u16(body)?, get_u16(body)?);
    let client_host = decode_text(body, HOST_BYTES_MAX)?;
    let peer_host = decode_text(body, HOST_BYTES_MAX)?;
    let admin = decode_text(body, HOST_BYTES_MAX)?;
    if flags & !(REMOVED | INCARNATION | ADMIN) != 0 {
        return Err(Problem("unknown member flags"));
    }
    if flags & INCARNATION == 0 && incarnation != 0 || flags & ADMIN == 0 && !admin.is_empty() {
        return Err(Problem("a member has a field that its flags mark as absent"));
    }
    Ok(MemberRecord {
        id,
        version,
        removed: flags & REMOVED != 0,
        client_host,
        client_port,
        peer_host,
        peer_port,
        admin: (flags & ADMIN != 0).then_some(admin),
        incarnation: (flags & INCARNATION != 0).then_some(incarnation),
    })
}
