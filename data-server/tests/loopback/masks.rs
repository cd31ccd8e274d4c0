//! Masked writes over the wire.

use super::*;
use protocol::mask::WriteMask;

#[test]
fn a_masked_write_leaves_the_other_bytes_and_bad_ones_are_refused() {
    with_world(|mut world| async move {
        let object = object(10, 0);
        world.client.write(&world.stub, object, 0, b"0123456789").await;
        let (server, _) = world.stub.map().primary_address(object.pg(PG_NUM)).unwrap();
        let connection = world.client.connections[&server].1.connection();
        let masked: RpcClient<DataRequest, DataResponse> =
            RpcClient::new(connection, channel_kind::MASKED_DATA);
        let payload = WriteMask::of_changes(b"........", b"a..b...c").encode(b"a..b...c");
        let (request, context) = (world.client.request(), world.client.context(object));
        let write = |crc| DataRequest::Write { request, context: context.clone(), offset: 4, crc };
        let short = Bytes::from_static(b"x");
        for (request, payload) in [(write(0), &payload), (write(crc32c(&short)), &short)] {
            let (answer, _) = masked.call(&request, payload.clone()).await.unwrap();
            assert!(matches!(answer, Err(DataError::Malformed(_))), "{answer:?}");
        }
        let (answer, _) = masked.call(&write(crc32c(&payload)), payload).await.unwrap();
        assert!(matches!(answer, Ok(DataReply::Written { .. })), "{answer:?}");
        assert_eq!(world.client.read(&world.stub, object, 0, 20).await, &b"0123a56b89\0c"[..]);
        // This also makes the block capture all of `world`, whose servers would otherwise be dropped at once.
        for id in 1..=3 {
            world.stop(DataServerId(id), Stop::Clean).await;
        }
    });
}
