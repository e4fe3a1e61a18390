// Package examplenode runs a node for the godoc examples of the client packages.
//
// The node is a child process, because these packages must not import the server, even in tests: "go mod tidy" in an
// application also resolves the test imports of the packages that the application uses.
//
// This package is not a stable API; see docs/internals/formats.md.
package examplenode

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"os/exec"
	"testing"

	"github.com/kvd-io/kvd/test/harness/checkout"
)

// The examples share one node. They run one at a time, after all tests.
var (
	process  *exec.Cmd
	stdin    io.Closer
	endpoint string
)

// Main runs a package's tests and examples, and then stops the node.
func Main(m *testing.M) {
	m.Run()
	if process == nil {
		return
	}

	stdin.Close()
	if err := process.Wait(); err != nil {
		log.Fatalf("stop the example node: %v", err)
	}
}

// Endpoints returns the node's client address. The node starts on first use, so that it does not disturb tests and benchmarks.
func Endpoints() []string {
	if process == nil {
		if err := start(); err != nil {
			log.Fatalf("start the example node: %v", err)
		}
	}
	return []string{endpoint}
}

func start() error {
	checkout.Track()
	process = exec.CommandContext(context.Background(), "go", "run", "github.com/kvd-io/kvd/test/harness/examplenode/serve")
	process.Env = append(os.Environ(), "CGO_ENABLED=0") // shares the Makefile's build cache
	process.Stderr = os.Stderr
	stdout, err := process.StdoutPipe()
	if err != nil {
		return err
	}
	stdin, err = process.StdinPipe()
	if err != nil {
		return err
	}

	if err := process.Start(); err != nil {
		return err
	}
	_, err = fmt.Fscanln(stdout, &endpoint)
	return err
}
