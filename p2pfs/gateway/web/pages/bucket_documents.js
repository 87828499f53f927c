// The editors of a bucket's policy and CORS rules, in the JSON that `aws s3api` takes.

import { api } from "./api.js";
import { change, FormDialog } from "./changes.js";
import { Button, ErrorNote, Field } from "./components.js";
import { openDialog } from "./dialogs.js";
import { html, useState } from "./lib.js";

const arn = (path) => `arn:aws:s3:::${path}`;

const DOCUMENTS = {
  policy: {
    title: "Policy", list: "Statement", blank: { Version: "2012-10-17" },
    examples: (bucket) => ({
      "Public folder": { Effect: "Allow", Principal: "*", Action: "s3:GetObject", Resource: arn(`${bucket}/public/*`) },
      "One key may read": {
        Effect: "Allow", Principal: { AWS: "arn:aws:iam:::user/ACCESS_KEY" }, Action: ["s3:GetObject", "s3:ListBucket"],
        Resource: [arn(bucket), arn(`${bucket}/*`)],
      },
      "Keep all versions": { Effect: "Deny", Principal: "*", Action: "s3:DeleteObjectVersion", Resource: arn(`${bucket}/*`) },
      "HTTPS only": {
        Effect: "Deny", Principal: "*", Action: "s3:*", Resource: arn(`${bucket}/*`),
        Condition: { Bool: { "aws:SecureTransport": "false" } },
      },
    }),
  },
  cors: {
    title: "CORS rules", list: "CORSRules", blank: {},
    examples: () => ({
      "Any website reads": { AllowedOrigins: ["*"], AllowedMethods: ["GET", "HEAD"], MaxAgeSeconds: 3600 },
      "One website uploads": {
        AllowedOrigins: [`${location.protocol}//app.example.com`], AllowedMethods: ["GET", "HEAD", "PUT", "POST"],
        AllowedHeaders: ["*"], ExposeHeaders: ["ETag"], MaxAgeSeconds: 3600,
      },
    }),
  },
};

const format = (value) => JSON.stringify(value, null, 2);

// Spreads a single line, unless that would change more than spaces, as it would with a repeated key.
function readable(text) {
  if (!text || text.includes("\n")) return text;
  const spread = format(JSON.parse(text));
  return spread.replace(/\s/g, "") === text.replace(/\s/g, "") ? spread : text;
}

function Editor({ bucket, kind, path, seen, close }) {
  const { title, list, blank, examples } = DOCUMENTS[kind];
  const [text, setText] = useState(() => readable(seen.text));
  const [error, setError] = useState(null);
  function edit(next) {
    setText(next);
    setError(null);
  }
  function add(example) {
    try {
      const whole = text.trim() ? JSON.parse(text) : blank;
      edit(format({ ...whole, [list]: [whole[list] ?? [], example].flat() }));
    } catch (failure) {
      setError(new Error(`an example can be added only to valid JSON: ${failure.message}`));
    }
  }
  const action = text.trim() || !seen.text ? "Save" : "Remove";
  const save = () => change({ path, method: "PUT", body: { text, revision: seen.revision } },
    { title: `${action} the ${kind === "cors" ? title : kind} of ${bucket}?`, action });
  return html`<${FormDialog} title="${title} of ${bucket}" size="wide" submit=${action} save=${save}
    disabled=${text === readable(seen.text)} close=${close}>
    <${Field} label="JSON, as for aws s3api put-bucket-${kind}" name="text" rows="15" value=${text} onValue=${edit}
      placeholder="Paste JSON, or start with an example." help=${seen.text ? "Clear the text to remove it all." : null} />
    <div class="buttons templates" role="group" aria-label="Add an example">
      ${Object.entries(examples(bucket)).map(([name, example]) => html`
        <${Button} kind="small" icon="plus" onClick=${() => add(example)}>${name}<//>`)}
    </div>
    <${ErrorNote} error=${error} />
  <//>`;
}

// kind: "policy" or "cors"
export async function editDocument(bucket, kind) {
  const path = `buckets/${bucket}/${kind}`;
  return openDialog(Editor, { bucket, kind, path, seen: await api(path) });
}
