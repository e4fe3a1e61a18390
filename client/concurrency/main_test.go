package concurrency_test

import (
	"context"
	"log"
	"testing"

	"github.com/kvd-io/kvd/server/kvdtest"
)

// exampleCluster is shared by the examples, which run one at a time after all tests.
var exampleCluster *kvdtest.Cluster

// endpoints starts exampleCluster on first use, so that it does not disturb tests and benchmarks.
func endpoints() []string {
	if exampleCluster == nil {
		var err error
		exampleCluster, err = kvdtest.Open(context.Background())
		if err != nil {
			log.Fatal(err)
		}
	}
	return exampleCluster.Endpoints()
}

func TestMain(m *testing.M) {
	m.Run()
	if exampleCluster == nil {
		return
	}
	if err := exampleCluster.Close(); err != nil {
		log.Fatal(err)
	}
}
