//! What the gateways decode themselves: a whole NBD conversation, the chunks of an S3 body, and the head of an S3 request.

use super::targets::Target;
use bytes::Bytes;
use nbd_gateway::wire::{Command, Description, Handshake, Refusal, Step};
use s3_gateway::chunks::Chunks;
use std::time::{Duration, UNIX_EPOCH};

const DISK: Description = Description { size: 1 << 30, read_only: false };

fn option(number: u32, data: &[u8]) -> Vec<u8> {
    [b"IHAVEOPT", &number.to_be_bytes()[..], &(data.len() as u32).to_be_bytes(), data].concat()
}

fn request(kind: u16, length: u32) -> Vec<u8> {
    [
        &[0x25, 0x60, 0x95, 0x13, 0, 0],
        &kind.to_be_bytes()[..],
        &[7; 8],
        &4096_u64.to_be_bytes(),
        &length.to_be_bytes(),
    ]
    .concat()
}

/// `Some` if it gets as far as a valid request.
fn converse(mut input: &[u8]) -> Option<()> {
    let (mut handshake, mut step) = Handshake::new(input.split_off_first()? % 2 == 1);
    let terms = loop {
        assert!(handshake.take_output().len() < 4096);
        step = match step {
            Step::Read(length) => handshake.handle_bytes(input.split_off(..length)?).ok()?,
            Step::List => handshake.handle_names(Ok(vec![b"a".to_vec()])),
            Step::Find(name, _) if name == b"a" => handshake.handle_export(Ok(DISK)),
            Step::Find(name, _) => {
                handshake.handle_export(Err(Refusal::Unknown(String::from_utf8_lossy(&name).into())))
            }
            Step::StartTls => handshake.next_option(),
            Step::Transmit(terms) => break terms,
            Step::Close => return None,
        };
    };
    let mut found = None;
    while let Some(Ok(request)) =
        input.split_off(..28).and_then(<[u8]>::first_chunk).map(|header| terms.decode(header))
    {
        input = input.get(request.payload_bytes as usize..)?;
        if let Ok(Command::Read | Command::Write | Command::Zero | Command::Fill | Command::BlockStatus(_)) =
            request.command
        {
            found = Some(());
            assert!(request.range.end <= DISK.size, "{request:?}");
        }
    }
    found
}

/// What comes out does not depend on how the bytes arrive.
fn rechunk(input: &[u8]) -> Option<()> {
    let pass = |input: &[u8], step| {
        let (mut chunks, mut output) = (Chunks::default(), Vec::new());
        for piece in input.chunks(step) {
            chunks.feed(Bytes::copy_from_slice(piece), |bytes| output.extend_from_slice(&bytes)).ok()?;
        }
        chunks.finish().ok().map(|()| output)
    };
    let once = pass(input, 7)?;
    assert_eq!(pass(input, usize::MAX).as_ref(), Some(&once));
    Some(())
}

/// The first line is the query, and the others are headers.
fn screen(input: &[u8]) -> Option<()> {
    let mut lines = std::str::from_utf8(input).ok()?.lines();
    let query = lines.next()?;
    let header = |line: &str| {
        line.split_once(": ").and_then(|(name, value)| Some((name.parse().ok()?, value.parse().ok()?)))
    };
    let (headers, now) =
        (lines.filter_map(header).collect(), UNIX_EPOCH + Duration::from_secs(1_000_000_000));
    s3_gateway::screen::screen(&Default::default(), query, &headers, now).ok()
}

pub(crate) fn targets() -> [Target; 3] {
    let target = |name, seeds, decode: fn(&[u8]) -> Option<()>| Target {
        name,
        seeds,
        decode: Box::new(move |bytes| decode(bytes).is_some()),
        cost: 4,
        is_checksummed: false,
    };
    let requests =
        [request(1, 3), b"abc".to_vec(), request(0, 512), request(7, 512), request(6, 1), request(2, 0)]
            .concat();
    let contexts = option(10, b"\0\0\0\x01a\0\0\0\x01\0\0\0\x0fbase:allocation");
    let modern = [
        vec![1, 0, 0, 0, 3],
        option(5, b""),
        option(3, b""),
        option(8, b""),
        contexts,
        option(7, b"\0\0\0\x01a\0\x01\0\x03"),
    ];
    let conversations = [modern.concat(), [vec![0, 0, 0, 0, 1], option(1, b"a")].concat()]
        .map(|start| [start, requests.clone()].concat());
    let bodies = [
        "a\r\n0123456789\r\n0\r\nx-amz-checksum-crc32:AAAAAA==\r\n\r\n",
        "2;chunk-signature=s\r\nab\r\n0;chunk-signature=t\r\n\r\n",
    ];
    let heads = [
        "X-Amz-Signature=s&X-Amz-Expires=60&X-Amz-SignedHeaders=host%3Bx-amz-acl\nx-amz-acl: private",
        "versionId=null\nauthorization: AWS4-HMAC-SHA256 Credential=c, SignedHeaders=x-amz-date, Signature=s\nx-amz-date: 1",
        "\nauthorization: AWS id:s\ndate: Sun, 09 Sep 2001 01:46:40 GMT",
    ];
    [
        target("NBD conversation", conversations.into(), converse),
        target("aws-chunked body", bodies.map(Vec::from).into(), rechunk),
        target("head of an S3 request", heads.map(Vec::from).into(), screen),
    ]
}
