// Runs the package oidc-provider, and a proxy that sends each request to the next console.
import http from "node:http";
import Provider from "oidc-provider";

const [issuer, consoleUrl, secret, ...ports] = process.argv.slice(2);
const provider = new Provider(issuer, {
  clients: [{ client_id: "console", client_secret: secret, redirect_uris: [`${consoleUrl}/login/oidc/corp/callback`] }],
  claims: { groups: ["groups"] },
  pkce: { required: () => true },
  findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, groups: [sub === "ann" ? "ops" : "guests"] }) }),
});
provider.use(async (context, next) => {
  await next();
  context.set("Content-Security-Policy", "default-src 'none'"); // its pages would load a font from the internet
});

// Logins take their own turns, so that each certainly ends at another node than it began.
const turns = [0, 0];
const proxy = http.createServer((request, response) => {
  const { method, headers, url: path } = request;
  const port = ports[turns[Number(path.startsWith("/login/oidc/"))]++ % ports.length];
  request.pipe(http.request({ host: "127.0.0.1", port, method, headers, path, agent: false }, (answer) => {
    answer.pipe(response.writeHead(answer.statusCode, answer.rawHeaders));
  }).on("error", () => response.destroy()));
});
provider.listen(new URL(issuer).port, "127.0.0.1", () => {
  proxy.listen(new URL(consoleUrl).port, "127.0.0.1", () => console.log("both are listening"));
});
