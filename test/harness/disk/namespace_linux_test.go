package disk

import (
	"errors"
	"math/rand/v2"
	"os/exec"
	"syscall"
	"testing"
)

// TestRestoreWithContainers checks that a disk works after a power cut even if another mount namespace has it
// mounted, as when a container starts meanwhile.
func TestRestoreWithContainers(t *testing.T) {
	d := newDisk(t)
	other := exec.CommandContext(t.Context(), "cat")
	other.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS}
	tether, err := other.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := start(other); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(d.PowerCut(rand.New(rand.NewPCG(1, 1))), d.Restore()); err != nil {
		t.Fatal(err)
	}
	write(t, d.create(t, "file"), 1, 'x')
	if err := errors.Join(tether.Close(), other.Wait()); err != nil {
		t.Error(err)
	}
}
