//go:build unix

package arch

import (
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
)

// fakeSteps replaces .ci/steps.sh. Each step records that it ran, and evaluates the variable with its name.
const fakeSteps = `
every_commit a '' 'echo a >>../ran; eval "${a:-}"'
every_commit b '' 'echo b >>../ran; eval "${b:-}"' background_step
common_inputs=(common)
long c '' 'source' 'echo c >>../ran; eval "${c:-}"' idle_step
long d '' '*.md' 'echo d >>../ran; eval "${d:-}"'
`

// gateRun is a shell command that starts .ci/run, and its expected outcome.
type gateRun struct {
	command string
	ran     string // the steps that were not skipped
	summary string // the flaky and the failed steps
	status  int
}

// TestStepsResume: --all repeats exactly the steps that have not passed on the same inputs, and reports the flaky ones.
func TestStepsResume(t *testing.T) {
	// If the test was started in the background, the scripts would inherit that it ignores Ctrl-C.
	if signal.Ignored(os.Interrupt) {
		signal.Notify(make(chan os.Signal, 1), os.Interrupt)
	}

	const all = "exec .ci/run --all"
	// Like go test, the step handles Ctrl-C, and exits with an ordinary failure.
	const interrupt = `'trap "exit 1" INT; kill -INT 0; sleep 1' `
	for name, runs := range map[string][]gateRun{
		"failure": {
			{"b=false c=false " + all, "abcd", "failed: b, failed: c", 1},
			{"c=false " + all, "bc", "flaky: b, failed: c", 1},
			{all, "c", "flaky: b, flaky: c", 0},
			{all, "", "flaky: b, flaky: c", 0},
			{"echo 1 >common; " + all, "abcd", "", 0},
		},
		"only --all skips": {
			{".ci/run", "ab", "", 0},
			{".ci/run", "ab", "", 0},
			{all, "cd", "", 0},
			{"c=false .ci/run c", "c", "failed: c", 1},
			{all, "c", "flaky: c", 0},
		},
		"Ctrl-C": {
			{"b=" + interrupt + all, "ab", "", 130},
			{"c=" + interrupt + all, "bc", "", 130},
			{all, "cd", "", 0},
		},
		"changed inputs": {
			{all, "abcd", "", 0},
			{"echo 1 >source; " + all, "abc", "", 0},
			{"git commit -qam same; touch bin/ignored; " + all, "", "", 0},
			{"echo 1 >untracked.md; " + all, "abd", "", 0},
			{"echo 2 >untracked.md; " + all, "abd", "", 0},
			{"rm common; " + all, "abcd", "", 0},
		},
		"changed script": {
			{all, "abcd", "", 0},
			{`echo "scripts[2]+=' # new'" >>.ci/steps.sh; ` + all, "abc", "", 0},
		},
		"misspelled input": {
			{"rm source; " + all, "abd", "failed: c", 1},
		},
		"change during the run": {
			{"c='echo 1 >source' " + all, "abcd", "", 0},
			{"git checkout -q source; " + all, "c", "", 0},
		},
		"fresh clone": {
			{all, "abcd", "", 0},
			{"git clone -q . ../clone; cd ../clone; " + all, "abcd", "", 0},
		},
		"source archive": {
			{"rm -rf .git; " + all, "abcd", "", 0},
			{"c=false " + all, "abcd", "failed: c", 1},
		},
		"narrowed tests": {
			{`BUGS=one c='[ -z "${BUGS:-}" ]' ` + all, "abcd", "", 0},
		},
	} {
		t.Run(name, func(t *testing.T) {
			repo := newGateRepo(t)
			for _, want := range runs {
				if got, out := runGate(t, repo, want.command); got != want {
					t.Fatalf("got %+v, want %+v; output:\n%s", got, want, out)
				}
			}
		})
	}
}

// newGateRepo returns a git repository with the real .ci/run and fake steps.
func newGateRepo(t *testing.T) string {
	t.Helper()
	repo := filepath.Join(t.TempDir(), "repo")
	for name, text := range map[string]string{
		".ci/run":            readFile(t, ".ci/run"),
		".ci/steps.sh":       fakeSteps,
		".gitignore":         readFile(t, ".gitignore"),
		"scripts/steps.sh":   readFile(t, "scripts/steps.sh"),
		"scripts/goflags.sh": "#!/bin/sh\n",
		"common":             "",
		"README.md":          "",
		"source":             "",
	} {
		path := filepath.Join(repo, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(text), 0o700); err != nil {
			t.Fatal(err)
		}
	}

	const commit = "git init -q; git config user.name a; git config user.email a@example.com; git add .; git commit -qm a"
	if got, out := runGate(t, repo, commit); got.status != 0 {
		t.Fatalf("create a repository: %s", out)
	}
	return repo
}

func runGate(t *testing.T, repo, command string) (run gateRun, output string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "bash", "-ec", ": >../ran; "+command)
	cmd.Dir = repo
	cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "GIT_CONFIG_NOSYSTEM=1"}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // a step interrupts its process group
	out, err := cmd.CombinedOutput()
	if cmd.ProcessState == nil {
		t.Fatal(err)
	}

	ran, err := os.ReadFile(filepath.Join(repo, "../ran"))
	if err != nil {
		t.Fatal(err)
	}
	return gateRun{
		command: command,
		ran:     strings.ReplaceAll(string(ran), "\n", ""),
		summary: strings.Join(regexp.MustCompile(`(?m)^(flaky|failed): \w+`).FindAllString(string(out), -1), ", "),
		status:  cmd.ProcessState.ExitCode(),
	}, string(out)
}
