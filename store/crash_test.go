package store

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/inmemory"
	"github.com/kvd-io/kvd/test/harness/poll"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// The crash tests run this test binary again as a child, which is killed with
// SIGKILL: at a named step, or at a random time. Child and parent derive the same
// entries from the seed, so the parent knows what the state at any applied
// index must be.
const (
	crashDirEnv  = "KVD_STORE_CRASH_DIR"
	crashSeedEnv = "KVD_STORE_CRASH_SEED"
	crashStepEnv = "KVD_STORE_CRASH_STEP" // STEP:N: die when STEP is reached for the N-th time
)

// crashKeyCount is the size of the crash tests' key space.
const crashKeyCount = 500

// crashSteps are all steps at which a store can be killed.
var crashSteps = []string{
	"create:built", "renamed", "create:placed",
	"checkpoint:frozen", "checkpoint:dropped", "checkpoint:written", "checkpoint:committed", "checkpoint:published",
	"install:created", "install:written", "install:synced", "install:verified", "install:placed", "install:swapped",
	"rewrite:created", "rewrite:copied", "rewrite:synced", "rewrite:placed", "rewrite:swapped",
	"snapshot:opened", "snapshot:streamed",
}

func TestMain(m *testing.M) {
	if dir := os.Getenv(crashDirEnv); dir != "" {
		if err := crashChild(dir); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		os.Exit(0)
	}
	os.Exit(inmemory.Run(m))
}

func crashConfig(dir string, step func(string)) Config {
	return Config{
		Path:               filepath.Join(dir, "data.db"),
		MmapBytes:          1 << 30,
		Budget:             NewMemoryBudget(BudgetConfig{MemtableBytes: 128 << 10}),
		RewriteMinBytes:    128 << 10,
		RewriteFreePercent: 5,
		hintBufferBytes:    1, // a killed store leaves the hints of all entries
		onStep:             step,
	}
}

// crashChild works on two stores until it is killed. Store a sometimes falls behind, and then gets a snapshot of store b.
func crashChild(dir string) error {
	seed, err := strconv.ParseUint(os.Getenv(crashSeedEnv), 10, 64)
	if err != nil {
		return err
	}
	t := new(childTB)
	a, err := openCrashStore(t, filepath.Join(dir, "a"), seed, killAtStep(os.Getenv(crashStepEnv)))
	if err != nil {
		return err
	}
	b, err := openCrashStore(t, filepath.Join(dir, "b"), seed, killAtStep(os.Getenv(crashStepEnv)))
	if err != nil {
		return err
	}
	if a.AppliedIndex() > 0 { // after a crash
		if err := a.UpgradeFormat(context.Background(), NewestFormat); err != nil {
			return err
		}
	}

	for round := 0; ; round++ {
		a.applyUpTo(t, a.writer.model.index+200)
		if err := a.checkpoint("a"); err != nil {
			return err
		}
		if round%2 == 1 {
			a.applyUpTo(t, a.writer.model.index+50) // still in memory when the snapshot is installed
			b.applyUpTo(t, a.writer.model.index+50)
			if err := b.checkpoint("b"); err != nil {
				return err
			}
			if err := a.installFrom(b); err != nil {
				return err
			}
		}
	}
}

// killAtStep returns a step function that kills this process at a step.
func killAtStep(spec string) func(string) {
	name, times, found := parseStep(spec)
	if !found {
		return nil
	}
	return func(step string) {
		if step != name {
			return
		}
		times--
		if times == 0 {
			_ = syscall.Kill(os.Getpid(), syscall.SIGKILL)
			select {} // until the signal arrives
		}
	}
}

func parseStep(spec string) (name string, times int, ok bool) {
	i := strings.LastIndexByte(spec, ':')
	if i < 0 {
		return "", 0, false
	}
	times, err := strconv.Atoi(spec[i+1:])
	return spec[:i], times, err == nil
}

// crashStore is a store with the writer of its content.
type crashStore struct {
	*Store
	writer *randomWriter
}

func openCrashStore(t testing.TB, dir string, seed uint64, step func(string)) (*crashStore, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	s, err := Open(crashConfig(dir, step))
	if err != nil {
		return nil, err
	}
	c := &crashStore{Store: s, writer: newRandomWriter(seed, crashKeyCount)}
	c.writer.firstMoveIndex = 250
	c.replayModel(t)
	return c, nil
}

// replayModel advances the model to the applied index of the store.
func (c *crashStore) replayModel(t testing.TB) {
	for c.writer.model.index < c.AppliedIndex() {
		c.writer.applyEntry(t, nil)
	}
}

func (c *crashStore) applyUpTo(t testing.TB, index uint64) {
	for c.writer.model.index < index {
		c.writer.applyEntry(t, c.Store)
	}
}

// checkpoint writes a checkpoint, and reports its index to the parent.
func (c *crashStore) checkpoint(name string) error {
	index := c.AppliedIndex()
	if err := c.Checkpoint(context.Background()); err != nil {
		return err
	}
	fmt.Printf("ack %s %d\n", name, index)
	return nil
}

func (c *crashStore) installFrom(source *crashStore) error {
	_, stream, err := source.OpenSnapshot()
	if err != nil {
		return err
	}
	defer stream.Close()

	i, err := c.NewInstall()
	if err != nil {
		return err
	}
	defer i.Abort()
	if _, err := io.Copy(i, stream); err != nil {
		return err
	}
	if err := i.Finish(context.Background()); err != nil {
		return err
	}
	if err := c.Install(i, nil); err != nil {
		return err
	}

	if c.AppliedIndex() < i.Meta().Index {
		return errors.New("not where the snapshot is")
	}
	fmt.Printf("ack a %d\n", i.Meta().Index)
	c.replayModel(new(childTB))
	return nil
}

// childTB is the testing.TB of a process that is no test.
type childTB struct{ testing.TB }

func (*childTB) Helper() {}
func (*childTB) Fatalf(format string, args ...any) {
	fmt.Fprintf(os.Stderr, format+"\n", args...)
	os.Exit(1)
}

// runUntilKilled runs a child until it dies, and returns the durable indexes that it reported.
func runUntilKilled(t *testing.T, dir string, seed uint64, step string, kill time.Duration) (acks map[string]uint64) {
	t.Helper()
	ctx := poll.Context(t)
	cmd := exec.CommandContext(ctx, os.Args[0])
	cmd.Env = append(os.Environ(), crashDirEnv+"="+dir, crashSeedEnv+"="+strconv.FormatUint(seed, 10), crashStepEnv+"="+step)
	var stdout, stderr bytes.Buffer
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	if step == "" {
		timer := time.AfterFunc(kill, func() { _ = cmd.Process.Kill() })
		defer timer.Stop()
	}

	err := cmd.Wait()
	var exit *exec.ExitError
	if ctx.Err() != nil || !errors.As(err, &exit) || exit.Sys().(syscall.WaitStatus).Signal() != syscall.SIGKILL {
		t.Fatalf("child did not die at %q: %v (%v)\n%s", step, err, ctx.Err(), stderr.String())
	}

	acks = make(map[string]uint64)
	for lines := bufio.NewScanner(&stdout); lines.Scan(); {
		var name string
		var index uint64
		if n, _ := fmt.Sscanf(lines.Text(), "ack %s %d", &name, &index); n == 2 {
			acks[name] = index
		}
	}
	return acks
}

// checkAfterCrash opens the files of a killed child, and compares them with the model.
func checkAfterCrash(t *testing.T, dir string, seed uint64, acks map[string]uint64) {
	t.Helper()
	for _, name := range []string{"a", "b"} {
		s, err := openCrashStore(t, filepath.Join(dir, name), seed, nil)
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		if s.AppliedIndex() < acks[name] {
			t.Errorf("%s is at entry %d, %d was acknowledged", name, s.AppliedIndex(), acks[name])
		}
		s.writer.checkState(t, s.Store)
		s.writer.checkReads(t, s.Store, rand.New(rand.NewPCG(seed, 4)), 30)
		mustBeIntact(t, s.Store)

		// Apply the entries that a log would replay.
		s.applyUpTo(t, s.AppliedIndex()+50)
		s.writer.checkState(t, s.Store)
		s.writer.checkReads(t, s.Store, rand.New(rand.NewPCG(seed, 5)), 10)
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	}
}

// TestCrashAtSteps kills a store at each step of all operations that change files, the first time and a later one, and then
// continues with the files.
func TestCrashAtSteps(t *testing.T) {
	seed := seeded.Seed(t)
	rng := rand.New(rand.NewPCG(seed, 5))
	for _, step := range crashSteps {
		times := []int{1, 1 + rng.IntN(2)}
		if strings.HasPrefix(step, "create") {
			times = []int{1}
		}
		t.Run(step, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			for _, n := range times {
				acks := runUntilKilled(t, dir, seed, fmt.Sprintf("%s:%d", step, n), 0)
				checkAfterCrash(t, dir, seed, acks)
			}
		})
	}
}

// TestCrashAnywhere kills a store repeatedly at random times.
func TestCrashAnywhere(t *testing.T) {
	t.Parallel()
	seed := seeded.Seed(t)
	rng := rand.New(rand.NewPCG(seed, 6))
	dir := t.TempDir()
	rounds := 8
	if testing.Short() {
		rounds = 3
	}
	for range rounds {
		acks := runUntilKilled(t, dir, seed, "", 50*time.Millisecond+time.Duration(rng.Int64N(int64(400*time.Millisecond))))
		checkAfterCrash(t, dir, seed, acks)
	}
}
