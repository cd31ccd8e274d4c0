// The JavaScript SDK with only an endpoint and keys. The arguments are two buckets.

const assert = require("node:assert/strict");
const { S3 } = require("@aws-sdk/client-s3");
const { Upload } = require("@aws-sdk/lib-storage");

async function main(Bucket, other) {
  const client = new S3();
  const Key = `${other}/a b+é`;
  await client.createBucket({ Bucket });
  for (const Body of [Buffer.from("small"), Buffer.alloc(11 << 20, "large")]) {
    await new Upload({ client, params: { Bucket, Key, Body } }).done();
    const got = await client.getObject({ Bucket, Key });
    assert(Body.equals(await got.Body.transformToByteArray()));
  }
  assert.equal((await client.listObjectsV2({ Bucket })).Contents[0].Key, Key);
  assert.equal((await client.listObjectsV2({ Bucket: other })).KeyCount, 0);
  await client.deleteObjects({ Bucket, Delete: { Objects: [{ Key }] } });
  await client.deleteBucket({ Bucket });
}

// Not every resolver knows that these names are loopback.
const dns = require("node:dns");
const lookup = dns.lookup;
dns.lookup = (host, ...rest) => lookup(host.endsWith("localhost") ? "127.0.0.1" : host, ...rest);

main(...process.argv.slice(2));
