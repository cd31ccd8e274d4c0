//! Surveys and copies over the wire.

use super::*;
use protocol::ranges::{FileRange, Stored};
use std::ops::Range;

/// Bytes of a file, with the ticket in `context`.
fn range(inode: u64, context: &ObjectContext, bytes: Range<u64>) -> Bytes {
    let ObjectContext { truncations, fence, ticket, .. } = context;
    postcard::to_vec(&(POOL, InodeId(inode), CHUNK, truncations, fence, ticket, bytes)).unwrap().into()
}

async fn ask(world: &World, pg: PgId, request: &DataRequest, payload: Bytes) -> (DataResponse, Bytes) {
    let start = Instant::now();
    loop {
        let (server, address) = world.stub.map().primary_address(pg).unwrap();
        let connection = world.client.endpoint.connect(address, Expect::server(Role::Data, server.0)).await;
        let rpc = RpcClient::<DataRequest, DataResponse>::new(&connection.unwrap(), channel_kind::RANGES);
        match rpc.call(request, payload.clone()).await.unwrap() {
            (Err(DataError::Unavailable(why)), _) => assert!(start.elapsed() < DEADLINE, "{why}"),
            answer => return answer,
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn surveys_and_copies_need_the_ticket_of_their_source() {
    with_world(|mut world| async move {
        let (source, chunk) = (object(10, 1), u64::from(CHUNK));
        world.client.write(&world.stub, source, 0, b"head").await;
        world.client.write(&world.stub, source, 16_384, b"tail").await;
        let (context, foreign) = (world.client.context(source), world.client.context(object(11, 0)));

        let pg = source.pg(PG_NUM);
        let survey = DataRequest::List { pg, pg_num: PG_NUM, after: None, limit: 0 };
        let (_, stored) = ask(&world, pg, &survey, range(10, &context, 0..9 * chunk)).await;
        let spans = vec![chunk..chunk + 4096, chunk + 16_384..chunk + 20_480];
        assert_eq!(postcard::from_bytes(&stored), Ok(Stored { spans, until: 9 * chunk }));
        let (answer, _) = ask(&world, pg, &survey, range(10, &foreign, 0..chunk)).await;
        assert_eq!(answer, Err(DataError::WrongTicket(InodeId(10))));
        assert!(matches!(FileRange::decode(&range(10, &context, 0..u64::MAX)), Err(DataError::Malformed(_))));

        // Targets in several groups, so that some primaries have to ask another server.
        for target in (0..8).map(|index| object(11, index)) {
            let pg = target.pg(PG_NUM);
            let (request, to) = (world.client.request(), world.client.context(target));
            let copy = |payload: &Bytes| DataRequest::Write {
                request,
                context: to.clone(),
                offset: 1,
                crc: crc32c(payload),
            };
            let stolen = range(10, &foreign, chunk..chunk + 4);
            assert_eq!(
                ask(&world, pg, &copy(&stolen), stolen).await.0,
                Err(DataError::WrongTicket(InodeId(10)))
            );
            let across = range(10, &context, chunk - 2..chunk + 5);
            let (answer, _) = ask(&world, pg, &copy(&across), across).await;
            assert!(matches!(answer, Ok(DataReply::Written { .. })), "{answer:?}");
            assert_eq!(world.client.read(&world.stub, target, 0, 20).await, &b"\0\0\0head\0"[..]);
        }

        let read = DataRequest::Read {
            context: foreign,
            offset: 0,
            length: 4,
            floor: None,
            near: false,
            lease: false,
        };
        assert!(matches!(ask(&world, pg, &read, Bytes::new()).await.0, Err(DataError::Malformed(_))));
        for id in 1..=3 {
            world.stop(DataServerId(id), Stop::Clean).await;
        }
    });
}
