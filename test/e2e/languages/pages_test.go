//go:build languages

package languages

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/manual"
)

// listings returns the code blocks of a page in docs/using that are in a language.
func listings(t *testing.T, page, language string) []string {
	t.Helper()
	blocks := manual.CodeBlocks(readCheckoutFile(t, "docs/using/"+page+".md"), language)
	if len(blocks) == 0 {
		t.Fatalf("%s.md has no listing in %s", page, language)
	}
	return blocks
}

// newClientRepository returns a git repository with the files of the clients that a release archive has, as they are in the working tree.
func newClientRepository(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	run(t, example(t, ".."), "sh", "-ec", `git ls-files -z client/python client/typescript | xargs -0 cp --parents -t "$0"
		cd "$0"; git init -q; git add .; git -c user.name=test -c user.email=test@example.com commit -qm clients`, dir)
	return dir
}

// testClientPage runs all listings of a page as one program, once for each of its installation commands. runProgram gets an empty
// project, the command and the program, and returns the program's output.
func testClientPage(t *testing.T, page, language, want string, runProgram func(t *testing.T, dir, install, program string) string) {
	source := newClientRepository(t)
	c := cluster.Start(t, cluster.Options{Nodes: 1})
	program := strings.ReplaceAll(strings.Join(listings(t, page, language), "\n"), "http://127.0.0.1:7402", httpEndpoints(c)[0])

	for i, install := range strings.Split(strings.TrimSpace(listings(t, page, "sh")[0]), "\n") {
		t.Run(fmt.Sprint("installation ", i+1), func(t *testing.T) {
			if _, err := c.Client().DeleteAll(t.Context()); err != nil {
				t.Fatal(err)
			}
			if got := runProgram(t, newNodeProject(t), strings.ReplaceAll(install, "/path/to/kvd", source), program); got != want {
				t.Errorf("after %s, got:\n%swant:\n%s", install, got, want)
			}
		})
	}
}

// TestPythonPage: the client runs the listings of its page, whether it comes from a directory, a git URL or a single file.
func TestPythonPage(t *testing.T) {
	const want = "hello\nTrue\nTrue\nput seats/{gala}/12a alice False\nwebhooks/{acme} paid\nput !\n"
	testClientPage(t, "python", "python", want, func(t *testing.T, dir, install, program string) string {
		run(t, dir, debianPython, "-m", "venv", "--system-site-packages", "--without-pip", ".")
		t.Setenv("PATH", filepath.Join(dir, "bin")+string(os.PathListSeparator)+os.Getenv("PATH"))
		t.Setenv("PIP_NO_INDEX", "1")
		run(t, dir, "sh", "-c", `pip() { python3 -m pip "$@"; }; `+install)
		writeFile(t, filepath.Join(dir, "app.py"), []byte(program))
		return run(t, dir, "python3", "app.py")
	})
}

// TestTypeScriptPage: the client runs the listings of its page, whether it comes from a directory, a git URL or a single file.
func TestTypeScriptPage(t *testing.T) {
	const want = "hello\ntrue\ntrue\nput seats/{gala}/12a alice undefined\nwebhooks/{acme} paid\n"
	testClientPage(t, "typescript", "ts", want, func(t *testing.T, dir, install, program string) string {
		run(t, dir, "sh", "-c", install)
		if strings.HasSuffix(install, "> kvd.ts") {
			program = strings.ReplaceAll(program, `from "kvd"`, `from "./kvd.js"`)
		}
		writeFile(t, filepath.Join(dir, "app.mts"), []byte(program))
		compileTypeScript(t, dir, "app.mts")
		return run(t, dir, "node", "app.mjs")
	})
}

// TestThrottle: the recipe for a rate-limited worker spreads the jobs beyond its limit over the following windows. With a limit
// of two per hour, it snoozes the third and fourth job for an hour, and the fifth for two.
func TestThrottle(t *testing.T) {
	c := cluster.Start(t, cluster.Options{Nodes: 1})
	t.Setenv("URL", httpEndpoints(c)[0])
	dir := newNodeProject(t)
	writeFile(t, filepath.Join(dir, "app.py"), []byte(listings(t, "recipes/throttle", "python")[0]+`
import os
for job in range(1, 6):
    try:
        throttle(kvd.Client([os.environ["URL"]]), "python", 2, 3600)
    except kvd.Snooze as snooze:
        print(job, f"{1000 * snooze.args[0]}ms")`))
	writeFile(t, filepath.Join(dir, "app.ts"), []byte(listings(t, "recipes/throttle", "ts")[0]+`
const client = new (await import("kvd")).Client([process.env.URL!]);
for (const job of [1, 2, 3, 4, 5]) {
  await throttle(client, "typescript", 2, 3600).catch((snooze: Snooze) => console.log(job + " " + snooze.delay));
}`))
	run(t, dir, "npm", "install", "--install-links", example(t, "../client/typescript"))
	compileTypeScript(t, dir, "app.ts")

	for _, command := range [][]string{{installPython(t, example(t, "../client/python")), "app.py"}, {"node", "app.js"}} {
		if got, want := run(t, dir, command...), "3 3600000ms\n4 3600000ms\n5 7200000ms\n"; got != want {
			t.Errorf("%s: got the snoozes %q, want %q", command[1], got, want)
		}
	}
}
