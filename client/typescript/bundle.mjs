// Prints the client as a single TypeScript file, for projects that copy it. It needs no packages.
// usage: node bundle.mjs > kvd.ts

import { readFileSync, realpathSync } from "node:fs";
import { fileURLToPath } from "node:url";

// In dependency order. The modules become one file that users can copy, so their top-level names must be unique.
const MODULES =
  "types keys responses errors arguments callbacks outage scope membership fences probes commits endpoint idempotency cluster waits claim hold failures taken settler isolation feeds worker streams reads states txrange deferred counters sharedreads txjobs transaction timeouts transact bulk client";
// The types in types.ts are public too.
export const PUBLIC = ["Client", "GiveUp", "KvdError", "Snooze", "bytes", "hasReason", "unfenced"];
const HEADER = "// Code generated from kvd's client/typescript/src by bundle.mjs. DO NOT EDIT.\n\n";

export function joinModules() {
  const imports = new Map();
  const bodies = MODULES.split(" ").map((module) =>
    readFileSync(new URL(`src/${module}.ts`, import.meta.url), "utf8")
      .replace(/^import ([^;]+) from "(.+)";\n+/gm, (_, clause, from) => {
        const names = clause.replace(/^{ | }$/g, "").split(", ");
        if (from.startsWith("node:")) imports.set(from, new Set([...(imports.get(from) ?? []), ...names]));
        return "";
      })
      .replace(/^export ((?:async )?\S+ (\w+))/gm, (exported, declaration, name) =>
        module === "types" || PUBLIC.includes(name) ? exported : declaration,
      ),
  );
  const head = [...imports].map(([from, names]) => {
    const list = [...names].join(", ");
    return `import ${list.startsWith("*") ? list : `{ ${list} }`} from "${from}";\n`;
  });
  return [head.join(""), ...bodies].join("\n");
}

if (realpathSync(process.argv[1]) === fileURLToPath(import.meta.url)) process.stdout.write(HEADER + joinModules());
