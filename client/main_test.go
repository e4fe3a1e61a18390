package client_test

import (
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/examplenode"
	"github.com/kvd-io/kvd/test/harness/poll"
)

func TestMain(m *testing.M) { examplenode.Main(m) }

// config returns the configuration for the node that the examples use.
func config() client.Config {
	return client.Config{Endpoints: examplenode.Endpoints(), Timeout: poll.Timeout(), AttemptTimeout: poll.Timeout()}
}
