// What users of Amazon's JavaScript SDK do: node s3_sdk.mjs CASE URL. A failed assertion is exit code 1.
import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { Agent } from "node:http";
import { Readable } from "node:stream";
import * as s3 from "@aws-sdk/client-s3";
import { Upload } from "@aws-sdk/lib-storage";
import { createPresignedPost } from "@aws-sdk/s3-presigned-post";
import { getSignedUrl } from "@aws-sdk/s3-request-presigner";

const [name, endpoint] = process.argv.slice(2);
const client = new s3.S3Client({ endpoint, forcePathStyle: true });
const Bucket = `js-${name.replaceAll("_", "-")}`;
const Key = "dir/a b+ü.txt";

const command = (operation, input) => new s3[`${operation}Command`]({ Bucket, Key, ...input });
const send = (operation, input) => client.send(command(operation, input));
const read = async (input) => Buffer.from(await (await send("GetObject", input)).Body.transformToByteArray());

async function presigned(method, operation, input, body) {
  const answer = await fetch(await getSignedUrl(client, command(operation, input)), { method, body });
  assert.equal(answer.status, 200, await answer.clone().text());
  return answer;
}

async function post({ url, fields }, content) {
  const form = new FormData();
  for (const [field, value] of Object.entries(fields)) form.append(field, value);
  form.append("file", new Blob([content]), "a b.txt");
  return fetch(url, { method: "POST", body: form });
}

const cases = {
  async objects() {
    await send("PutObject", { Body: "" });
    await send("PutObject", { Body: Readable.from([Buffer.from("hello")]), ContentLength: 5 });
    assert.equal(String(await read({ ChecksumMode: "ENABLED" })), "hello");
    assert.equal(String(await read({ Range: "bytes=-65536" })), "hello");
    await send("DeleteObjects", { Delete: { Objects: [{ Key }] } });
    assert.equal((await send("ListObjectsV2")).KeyCount, 0);
  },

  async upload() {
    const content = randomBytes(11 << 20);
    const full = { ChecksumAlgorithm: "CRC32", ChecksumType: "FULL_OBJECT" };
    for (const more of [{}, { ChecksumAlgorithm: "SHA256" }, full]) {
      await new Upload({ client, params: { Bucket, Key, Body: Readable.from([content]), ...more } }).done();
      assert.ok(content.equals(await read({ ChecksumMode: "ENABLED" })));
    }
  },

  async presigned_put() {
    const until = new Date("2090-01-01T00:00:00Z");
    await send("PutBucketOwnershipControls", { OwnershipControls: { Rules: [{ ObjectOwnership: "ObjectWriter" }] } });
    await presigned("PUT", "PutObject", {
      Metadata: { owner: "alice" }, Tagging: "team=a%20b", ACL: "public-read", StorageClass: "STANDARD_IA",
      ObjectLockMode: "COMPLIANCE", ObjectLockRetainUntilDate: until,
    }, "hello");
    const head = await send("HeadObject");
    assert.deepEqual(
      [head.Metadata, head.StorageClass, head.ObjectLockMode, head.ObjectLockRetainUntilDate],
      [{ owner: "alice" }, "STANDARD_IA", "COMPLIANCE", until]);
    assert.deepEqual((await send("GetObjectTagging")).TagSet, [{ Key: "team", Value: "a b" }]);
    assert.equal(await (await fetch(`${endpoint}/${Bucket}/${encodeURIComponent(Key)}`)).text(), "hello");
    assert.equal(String(await read({ ChecksumMode: "ENABLED" })), "hello");
    await assert.rejects(send("DeleteObject", { VersionId: head.VersionId }), { name: "AccessDenied" });
  },

  async presigned_get() {
    await send("PutObject", { Body: "hello" });
    const ResponseContentDisposition = 'inline; filename="d’été.pdf"';
    const answer = await presigned("GET", "GetObject", { ResponseContentDisposition });
    assert.match(answer.headers.get("content-disposition"), /^inline; filename/);
    assert.equal(await answer.text(), "hello");
  },

  async presigned_copy() {
    await send("PutObject", { Key: "source", Body: "hello", Metadata: { owner: "alice" } });
    await send("PutObject", { Body: "old" });
    await presigned("PUT", "CopyObject", { CopySource: `${Bucket}/source` });
    assert.equal(String(await read()), "hello");
    assert.deepEqual((await send("HeadObject")).Metadata, { owner: "alice" });
  },

  async presigned_part() {
    const { UploadId } = await send("CreateMultipartUpload");
    const contents = [randomBytes(5 << 20), randomBytes(7)];
    const Parts = [];
    for (const content of contents) {
      const PartNumber = Parts.length + 1;
      const answer = await presigned("PUT", "UploadPart", { UploadId, PartNumber }, content);
      Parts.push({ PartNumber, ETag: answer.headers.get("etag") });
    }
    await send("CompleteMultipartUpload", { UploadId, MultipartUpload: { Parts } });
    assert.ok(Buffer.concat(contents).equals(await read()));
  },

  async form() {
    const form = await createPresignedPost(client, {
      Bucket, Key: "forms/${filename}", Conditions: [["content-length-range", 1, 10]],
      Fields: { "Content-Type": "text/x", "x-amz-meta-owner": "alice", "x-amz-meta-city": "Łódź" },
    });
    assert.equal((await post(form, "more than ten bytes")).status, 400);
    const answer = await post(form, "hello");
    assert.equal(answer.status, 204, await answer.text());
    assert.match(answer.headers.get("location"), /a%20b\.txt$/);
    const head = await send("HeadObject", { Key: "forms/a b.txt" });
    assert.deepEqual([head.ContentType, head.Metadata.owner], ["text/x", "alice"]);
    assert.ok(head.Metadata.city);
    assert.equal(String(await read({ Key: "forms/a b.txt" })), "hello");
  },

  async without_path_style() {
    const lookup = (_, { all }, done) =>
      all ? done(null, [{ address: "127.0.0.1", family: 4 }]) : done(null, "127.0.0.1", 4);
    const byName = new s3.S3Client({
      endpoint: endpoint.replace("127.0.0.1", "s3.test"), requestHandler: { httpAgent: new Agent({ lookup }) },
    });
    for (const [Key, Body] of [["report.pdf", "hello"], ["report.pdf", ""], ["a/b", "x"]]) {
      await assert.rejects(byName.send(command("PutObject", { Key, Body })), /domains/, `${Key}: ${Body}`);
    }
    assert.ok(!(await send("ListBuckets")).Buckets.some((bucket) => bucket.Name === "report.pdf"));
  },
};

await send("CreateBucket", { ObjectLockEnabledForBucket: name === "presigned_put" });
await cases[name]();
