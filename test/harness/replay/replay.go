// Package replay makes a synctest bubble run the same way in every process that has the same seed.
//
// Package synctest fixes time, but not scheduling, select, map order, random numbers or garbage collection. So a build
// overlay edits the installed Go runtime: edits.go lists the places, and the directory added has the code that they call.
// The edits take effect only in a process that [Command] starts. Without the overlay, this package works too, but no run
// repeats.
//
// This package is not a stable API; see docs/internals/formats.md.
package replay

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"runtime"
	"runtime/debug"
	"testing"
	"testing/cryptotest"
	"testing/synctest"
	"time"
)

const (
	// collectionBytes is the estimated allocation volume between two collections.
	collectionBytes = 256 << 20
	// bytesPerSwitch estimates the small allocations between two goroutine switches. The runtime counts only large ones.
	bytesPerSwitch = 512
	// collectionTick is the unit of virtual time in which collections are scheduled.
	collectionTick = 20 * time.Millisecond
	// memoryLimit applies if a run allocates without end while no virtual time passes. Such a run does not repeat.
	memoryLimit = "4GiB"
	// gcPercentAfterBubble applies to the checks that follow the bubble.
	gcPercentAfterBubble = 200
)

// yieldRates has the choices for the number of lock acquisitions per yield. Half of the seeds never yield.
var yieldRates = []uint64{0, 0, 0, 1000, 100, 10}

// editedRuntime has the functions that the overlay adds to package runtime.
type editedRuntime struct {
	start func(yieldOneIn uint64, collectionDue func(now int64, switches, bytes uint64) bool)
	stop  func()
}

// edited is set by a file that the overlay adds to this package.
var edited *editedRuntime

// Available reports whether this binary was built with the edited runtime.
func Available() bool { return edited != nil }

// Command returns a command that runs this test binary with a seed. The test must call [Begin], and run one bubble with
// [Test]. dir becomes the working directory and the temporary directory of the process.
func Command(ctx context.Context, seed uint64, dir string, args ...string) (*exec.Cmd, error) {
	binary, err := os.Executable()
	if err != nil {
		return nil, err
	}
	cmd := exec.CommandContext(ctx, binary, args...)
	cmd.Dir = dir

	// Paths reach messages and map keys, so every process needs the same name for its directory. Only Linux has an absolute one.
	sameName := "."
	if runtime.GOOS == "linux" {
		sameName = "/proc/self/cwd"
	}
	cmd.Env = append(os.Environ(), "TMPDIR="+sameName, "PWD="+sameName, "TZ=UTC", fmt.Sprint("GOMAXPROCS=", runtime.GOMAXPROCS(0)))
	if Available() {
		cmd.Env = append(cmd.Env, fmt.Sprint("KVD_REPLAY_SEED=", seed), "GOMAXPROCS=1", "GOGC=off", "GOMEMLIMIT="+memoryLimit, "GODEBUG=")
	}
	return cmd, nil
}

// Begin makes the remaining choices that depend on the seed. It also ends the process when its parent exits.
func Begin(t *testing.T, seed uint64) {
	go exitWithParent(os.Getppid())
	if !Available() {
		return
	}

	cryptotest.SetGlobalRandom(t, seed)
	var lastTick int64
	edited.start(yieldRates[rand.IntN(len(yieldRates))], func(now int64, switches, bytes uint64) bool {
		tick := now / int64(collectionTick)
		isNewTick := tick != lastTick
		lastTick = tick
		return isNewTick && bytes+switches*bytesPerSwitch >= collectionBytes
	})
}

func exitWithParent(parent int) {
	for os.Getppid() == parent {
		time.Sleep(time.Second)
	}
	os.Exit(2)
}

// Test is like synctest.Test. Afterward, the process has preemption and ordinary garbage collection again.
func Test(t *testing.T, f func(*testing.T)) {
	if Available() {
		defer debug.SetGCPercent(gcPercentAfterBubble)
		defer edited.stop()
	}
	synctest.Test(t, f)
}
