// Package disk provides disks that can hang, be full or lose their power. Each disk is a file system in an image
// file, mounted through a loop device. This needs Linux and the right to mount. Otherwise New returns ErrUnsupported.
//
// This package is not a stable API; see docs/internals/formats.md.
package disk

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"time"

	"github.com/kvd-io/kvd/store/vfs"
)

// ErrUnsupported is returned if this system or user cannot mount images.
var ErrUnsupported = errors.New("cannot mount a file system of one's own")

// Disk is a mounted file system. Its methods must not be called concurrently.
type Disk struct {
	dir, image     string
	unmounter      *exec.Cmd
	unmounterInput io.Closer // closing it makes the unmounter remove the disk
}

// Dir returns the directory where the disk is mounted.
func (d *Disk) Dir() string { return d.dir }

// closeTimeout limits how long Close may take.
const closeTimeout = 30 * time.Second

// fillerName is the name of the file that fills the disk.
const fillerName = "ballast"

// PowerCut simulates a power cut. Everything that was not synced is lost, except for some random pages, as the kernel
// may have written them already. From then on, operations that need the disk fail. Restore brings the disk back after
// all its files were closed.
func (d *Disk) PowerCut(rng *rand.Rand) error {
	err := filepath.WalkDir(d.dir, func(path string, e fs.DirEntry, err error) error {
		if err != nil || !e.Type().IsRegular() {
			return err
		}
		return writeRandomPages(path, rng)
	})
	if err != nil {
		return fmt.Errorf("write some pages of %s: %w", d.dir, err)
	}
	return d.shutdown()
}

// Limits of the pieces of a file that writeRandomPages writes.
const (
	maxPieces     = 4
	maxPieceBytes = 256 << 10
)

// writeRandomPages writes some pieces of a file to the disk, as the kernel may do at any time. First it reads the
// whole file into the page cache. So a process that has mapped the file can still read it until it notices that the
// disk is gone.
func writeRandomPages(path string, rng *rand.Rand) error {
	file, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer file.Close()
	size, err := io.Copy(io.Discard, file)
	if err != nil || size == 0 {
		return err
	}
	for range rng.IntN(maxPieces + 1) {
		if err := flushRange(file, rng.Int64N(size), 1+rng.Int64N(maxPieceBytes)); err != nil {
			return err
		}
	}
	return nil
}

// FreeSpace ends Fill. The space stays free even after a power cut.
func (d *Disk) FreeSpace() error {
	err := os.Remove(filepath.Join(d.dir, fillerName))
	if err == nil {
		err = vfs.OS.SyncDir(d.dir)
	}
	if err != nil {
		return fmt.Errorf("free %s: %w", d.dir, err)
	}
	return nil
}

// Close unmounts the disk and removes its image, even if the disk is frozen. Processes can still use files that they
// have open.
func (d *Disk) Close() error {
	late := time.AfterFunc(closeTimeout, func() { _ = d.unmounter.Process.Kill() }) // Wait returns the error
	defer late.Stop()
	if err := errors.Join(d.unmounterInput.Close(), d.unmounter.Wait()); err != nil {
		return fmt.Errorf("close disk %s: %w", d.dir, err)
	}
	return nil
}

// forkMutex is locked for writing from the start of a child process until the child has released its copies of this
// process's open files. Until then, closing a file in this process neither releases its locks nor allows unmounting
// its file system.
var forkMutex sync.RWMutex

// PauseForks keeps this package from starting child processes until the caller calls done. Use it around code that closes
// and reopens files, because a new child process briefly holds its parent's open files and their locks.
func PauseForks() (done func()) {
	forkMutex.RLock()
	return forkMutex.RUnlock
}

// start starts a command, and waits until it has released the open files of this process.
func start(cmd *exec.Cmd) error {
	forkMutex.Lock()
	defer forkMutex.Unlock()
	released, err := trackRelease()
	if err != nil {
		return err
	}
	return errors.Join(cmd.Start(), released())
}
