//go:build !faults

package main

import (
	"context"

	"github.com/kvd-io/kvd/server"
)

// faults is a no-op in this build. With the "faults" build tag, tests use it to inject disk, clock and network faults.
type faults struct{}

func injectFaults([]server.Config) (faults, error) { return faults{}, nil }

func (faults) nodeContext(ctx context.Context) context.Context { return ctx }

func (faults) setNodes([]*server.Node) {}

func (faults) close() {}
