// Fetch from a gateway: a file and a folder's file with helia, a range with verified-fetch. Nothing else is contacted.
import { withHTTP } from '@helia/http'
import { unixfs } from '@helia/unixfs'
import { createVerifiedFetchWithHelia } from '@helia/verified-fetch'
import { createHeliaLight } from 'helia'
import { CID } from 'multiformats/cid'
import { createHash } from 'node:crypto'

const [gateway, root, path] = process.argv.slice(2)
const helia = withHTTP(createHeliaLight(), {
  delegatedRouters: [], recursiveGateways: [gateway], allowInsecure: true, allowLocal: true
})
// Helia waits for ever for routers when there is none but the fallback.
helia.addRouter({ name: 'nobody', capabilities: () => ['findProviders'], async * findProviders () {} })
await helia.start()
const hash = createHash('sha256')
for await (const piece of unixfs(helia).cat(CID.parse(root), { path })) hash.update(piece)
const names = []
for await (const entry of unixfs(helia).ls(CID.parse(root))) names.push(entry.name)
const fetched = await createVerifiedFetchWithHelia(helia)
const answer = await fetched(`ipfs://${root}/${path}`, { headers: { Range: 'bytes=5-9' } })
const part = Buffer.from(await answer.arrayBuffer()).toString('hex')
console.log(JSON.stringify({ sha256: hash.digest('hex'), names, status: answer.status, part }))
process.exit(0)
