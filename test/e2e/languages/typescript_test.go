//go:build languages

package languages

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/release"
)

// TestInstalledTypeScript: the manual's command installs the client with its types and without dependencies, in a way that
// survives npm ci. The client then passes its tests, from ESM and CommonJS.
func TestInstalledTypeScript(t *testing.T) {
	source := example(t, "../client/typescript")
	dir := newNodeProject(t)
	install := regexp.MustCompile(`(?m)^npm .*`).FindString(listings(t, "typescript", "sh")[0])
	t.Setenv("CHECKOUT", example(t, ".."))
	run(t, dir, "sh", "-c", strings.ReplaceAll(install, "/path/to/kvd", `"$CHECKOUT"`))
	run(t, dir, "npm", "ci")
	checkNodePackages(t, dir)

	for _, name := range []string{"recipes", "test"} {
		if err := os.CopyFS(filepath.Join(dir, name), os.DirFS(filepath.Join(source, name))); err != nil {
			t.Fatal(err)
		}
	}
	compileTypeScript(t, dir, "test/commonjs.test.cts", "test/turns.test.ts", "test/recipes.test.ts",
		"test/features.test.ts", "test/transactions.test.ts", "test/timeouts.test.ts",
		"test/failures.test.ts", "test/idempotency.test.ts", "test/counters.test.ts", "test/jobs.test.ts", "test/results.test.ts",
		"test/inputs.test.ts", "test/endpoints.test.ts", "test/bulk.test.ts", "test/txjobs.test.ts",
		"test/waits.test.ts", "test/batches.test.ts", "test/fences.test.ts", "test/commits.test.ts",
		"test/feeds.test.ts", "test/tenants.test.ts", "test/worker.test.ts", "test/steering.test.ts", "test/client.test.ts")

	// The last file kills a node.
	startServers(t)
	for _, file := range []string{
		"commonjs.test.cjs", "turns.test.js", "recipes.test.js", "features.test.js", "transactions.test.js", "failures.test.js", "idempotency.test.js",
		"counters.test.js", "jobs.test.js", "results.test.js", "inputs.test.js", "endpoints.test.js", "bulk.test.js", "txjobs.test.js",
		"waits.test.js", "batches.test.js", "fences.test.js", "commits.test.js", "timeouts.test.js", "feeds.test.js", "tenants.test.js",
		"worker.test.js", "steering.test.js", "client.test.js",
	} {
		t.Log(run(t, dir, "node", "--test-reporter=spec", filepath.Join("test", file)))
	}
}

// TestBundledTypeScript: an application that both imports and requires the client loads as a bundle, with one copy of it.
func TestBundledTypeScript(t *testing.T) {
	source := example(t, "../client/typescript")
	dir := newNodeProject(t)
	run(t, dir, "npm", "install", "--install-links", source)
	writeFile(t, filepath.Join(dir, "library.cjs"), []byte(`exports.Required = require("kvd").Client;`))
	writeFile(t, filepath.Join(dir, "app.js"), []byte(`import { Client } from "kvd"; import { Required } from "./library.cjs";
		console.log(new Client(["http://127.0.0.1:7402"]) instanceof Required);`))

	for format, name := range map[string]string{"esm": "bundle.mjs", "cjs": "bundle.cjs"} {
		// The bundle runs in a directory without node_modules.
		bundle := filepath.Join(t.TempDir(), name)
		run(t, dir, filepath.Join(source, "node_modules/.bin/esbuild"), "app.js", "--bundle", "--platform=node", "--format="+format, "--outfile="+bundle)
		if got := run(t, filepath.Dir(bundle), "node", name); got != "true\n" {
			t.Errorf("%s: got %q, want true", format, got)
		}
	}
}

// newNodeProject returns an empty project outside the checkout, and takes npm offline.
func newNodeProject(t *testing.T) string {
	t.Helper()
	t.Setenv("npm_config_offline", "true")
	t.Setenv("npm_config_audit", "false")
	t.Setenv("npm_config_update_notifier", "false")
	dir := t.TempDir()
	writeFile(t, filepath.Join(dir, "package.json"), []byte(`{"type": "module"}`))
	return dir
}

// compileTypeScript type-checks files of the project in dir, and writes the JavaScript next to them.
func compileTypeScript(t *testing.T, dir string, files ...string) {
	t.Helper()
	tools := example(t, "../client/typescript/node_modules")
	// With node16, CommonJS cannot import an ES module.
	tsc := []string{
		filepath.Join(tools, ".bin/tsc"), "--strict", "--skipLibCheck", "--target", "es2022", "--lib", "es2022", "--module", "node16",
		"--typeRoots", filepath.Join(tools, "@types"), "--types", "node",
	}
	run(t, dir, append(tsc, files...)...)
}

// checkNodePackages checks that the only package of the project in dir is the current kvd.
func checkNodePackages(t *testing.T, dir string) {
	t.Helper()
	packages := strings.Fields(run(t, dir, "npm", "ls", "--install-links", "--all", "--parseable", "--long"))
	if len(packages) != 2 {
		t.Fatalf("got packages %q, want the application and kvd", packages)
	}
	if want := ":kvd@" + release.Version; !strings.HasSuffix(packages[1], want) {
		t.Errorf("got package %q, want %s: see client/typescript/package.json", packages[1], want)
	}
}

func readCheckoutFile(t *testing.T, name string) string {
	t.Helper()
	data, err := os.ReadFile(filepath.Join("../../..", name))
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}
