package server_test

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server"
)

// Embed a single-node cluster in an application.
func Example() {
	ctx := context.Background()
	dir, err := os.MkdirTemp("", "kvd-")
	if err != nil {
		log.Fatal(err)
	}
	defer os.RemoveAll(dir)

	// Port 0 picks a free port.
	node, err := server.Open(ctx, server.Config{
		DataDir:      dir,
		ListenClient: "127.0.0.1:0",
		ListenPeer:   "127.0.0.1:0",
		ListenHTTP:   "127.0.0.1:0",
		MaxMemory:    512 << 20,
	})
	if err != nil {
		log.Fatal(err)
	}
	defer node.Close(ctx)

	c, err := client.New(client.Config{Endpoints: []string{node.ClientAddr()}, Timeout: 5 * time.Minute})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	// The client retries until the shard has elected a leader.
	starts, err := c.Increment(ctx, "starts", 1)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("starts:", starts)
	// Output: starts: 1
}
