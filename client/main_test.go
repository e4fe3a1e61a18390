package client_test

import (
	"testing"

	"github.com/kvd-io/kvd/test/harness/examplenode"
)

func TestMain(m *testing.M) { examplenode.Main(m) }

// endpoints returns the address of the node that the examples use.
func endpoints() []string { return examplenode.Endpoints() }
