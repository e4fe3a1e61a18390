package slowdisk

import (
	"os/exec"
	"path/filepath"
	"runtime"
	"testing"
	"time"
)

// TestDelay delays every second fdatasync of a shell script.
func TestDelay(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("syncs can be delayed only on Linux")
	}

	const delay = 200 * time.Millisecond
	file := filepath.Join(t.TempDir(), "file")
	sh := exec.CommandContext(t.Context(), "sh", "-c", `read go; for i in 1 2 3 4; do dd if=/dev/zero of="$0" bs=1 count=1 conv=fdatasync; done`, file)
	in, err := sh.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	d, err := Start(sh)
	if err != nil {
		t.Fatal(err)
	}

	d.SetDelay(delay, 2)
	began := time.Now()
	if _, err := in.Write([]byte("\n")); err != nil {
		t.Fatal(err)
	}
	if err := sh.Wait(); err != nil {
		t.Fatal(err)
	}

	if took := time.Since(began); d.Delayed() != 2 || took < 2*delay {
		t.Errorf("%d calls were delayed, and all took %v, want 2 and over %v", d.Delayed(), took, 2*delay)
	}
}
