package replay

import (
	"embed"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
)

// edit replaces an anchor, which must occur count times in a file of Go's source. In the replacement, @ stands for the
// anchor. No edit adds a line, so stack traces stay right.
type edit struct {
	file        string
	count       int
	anchor      string
	replacement string
}

const (
	importRuntime = `@; import replayruntime "runtime"`
	syscallFile   = "syscall/zsyscall_" + runtime.GOOS + "_" + runtime.GOARCH + ".go"
)

// edits call the functions in the directory added.
var edits = []edit{
	{"runtime/proc.go", 1, "\tgcinit()", "@; replayInit()"},

	// The seed decides math/rand, map order, the choice among ready cases, and the order of timers that are due together.
	{"runtime/rand.go", 1, "func rand() uint64 {", "@ if replay.on { return replayRand() };"},
	{"runtime/rand.go", 1, "mp.cheaprand = rand()", "mp.cheaprand = bootstrapRand()"},
	{"runtime/select.go", 1, "cheaprandn(", "randn("},
	{"runtime/time.go", 1, "cheaprand()", "rand32()"},

	// A select locks its channels, and starts their timers, in the order of their creation instead of their addresses.
	{"runtime/chan.go", 1, "\tlock mutex", "@; serial uintptr"},
	{"runtime/chan.go", 1, "c.elemtype = elem", "@; c.serial = replayChannels.Add(1)"},
	{"runtime/select.go", 1, "return uintptr(unsafe.Pointer(c))", "return c.serial"},

	// Hashes depend neither on the process nor on addresses.
	{"runtime/alg.go", 2, "bootstrapRand()", "uint64(i+1) * 0x9e3779b97f4a7c15"},
	{"internal/runtime/maps/map.go", 5, "typ.Hasher(", "replayHash(typ, "},
	{"internal/runtime/maps/runtime.go", 3, "typ.Hasher(", "replayHash(typ, "},
	{"internal/runtime/maps/runtime_fast32.go", 4, "typ.Hasher(", "replayHash(typ, "},
	{"internal/runtime/maps/runtime_fast64.go", 4, "typ.Hasher(", "replayHash(typ, "},
	{"internal/runtime/maps/table.go", 4, "typ.Hasher(", "replayHash(typ, "},

	// The seed decides which goroutine runs next, and where it is interrupted. Real time decides nothing.
	{"runtime/proc.go", 1, "func runqput(pp *p, gp *g, next bool) {", "@ if replayEnqueue(gp, next) { return };"},
	{"runtime/proc.go", 1, "if preempted && sched.gcwaiting.Load() {", "if replayEnqueue(gp, false) {} else @"},
	{"runtime/proc.go", 1, "// Poll network.\n", "if gp := replayDequeue(); gp != nil { return gp, false, false } @"},
	{"runtime/proc.go", 1, "func retake(now int64) uint32 {", "@ if replayKeepsProcessor(now) { return 0 };"},
	{"runtime/sema.go", 1, "func internal_sync_nanotime() int64 {", "@ if replay.on { return 1 };"},
	{"sync/mutex.go", 1, "\npackage sync", importRuntime},
	{"sync/mutex.go", 1, "func (m *Mutex) Lock() {", "@ replayruntime.ReplayYield();"},
	{"sync/rwmutex.go", 1, "\npackage sync", importRuntime},
	{"sync/rwmutex.go", 1, "func (rw *RWMutex) RLock() {", "@ replayruntime.ReplayYield();"},

	// Garbage is collected only while the bubble is idle.
	{"runtime/malloc.go", 1, "func mallocgc(size uintptr, typ *_type, needzero bool) unsafe.Pointer {", "@ replayCountAllocation(size, typ, needzero);"},
	{"runtime/mgc.go", 1, "func GC() {", "@ if replayInBubble() { replay.collectionRequested = true; return };"},
	{"runtime/synctest.go", 1, "bubble.now = next", "@; unlock(&bubble.mu); replayCollect(bubble); lock(&bubble.mu)"},

	// Every process has the same identity, and has used no resources. Linux never assigns this ID, so /proc has no metrics for it.
	{"os/exec.go", 1, "\npackage os", importRuntime},
	{"os/exec.go", 1, "func Getpid() int {", "@ if replayruntime.Replaying() { return 9999999 };"},
	{"os/sys.go", 1, "\npackage os", importRuntime},
	{"os/sys.go", 1, "func Hostname() (name string, err error) {", `@ if replayruntime.Replaying() { return "simulator", nil };`},
	{syscallFile, 1, "\npackage syscall", importRuntime},
	{syscallFile, 1, "func Getrusage(who int, rusage *Rusage) (err error) {", "@ if replayruntime.Replaying() { *rusage = Rusage{}; return nil };"},
}

//go:embed added
var added embed.FS

// editedFiles returns the contents of the edited and the added files, by path.
func editedFiles(goroot, moduleRoot string) (map[string]string, error) {
	files := make(map[string]string)
	for _, e := range edits {
		path := filepath.Join(goroot, "src", e.file)
		if files[path] == "" {
			text, err := os.ReadFile(path)
			if err != nil {
				return nil, err
			}
			files[path] = string(text)
		}

		if count := strings.Count(files[path], e.anchor); count != e.count {
			return nil, fmt.Errorf("%s contains %q %d times instead of %d; use the Go version in go.mod, or update test/harness/replay/edits.go",
				path, e.anchor, count, e.count)
		}
		files[path] = strings.ReplaceAll(files[path], e.anchor, strings.ReplaceAll(e.replacement, "@", e.anchor))
	}

	for name, dir := range map[string]string{
		"runtime": filepath.Join(goroot, "src/runtime"),
		"maps":    filepath.Join(goroot, "src/internal/runtime/maps"),
		"replay":  filepath.Join(moduleRoot, "test/harness/replay"),
	} {
		text, err := added.ReadFile("added/" + name + ".go.txt")
		if err != nil {
			return nil, err
		}
		files[filepath.Join(dir, "kvdreplay.go")] = string(text)
	}
	return files, nil
}
