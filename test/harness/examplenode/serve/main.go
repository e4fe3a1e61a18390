// Command serve starts a temporary node, prints its client address, and runs until stdin is closed. It therefore does not
// outlive a test process that crashes.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"os"

	"github.com/kvd-io/kvd/server/kvdtest"
)

func main() {
	cluster, err := kvdtest.Open(context.Background())
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(cluster.Endpoints()[0])

	_, err = io.Copy(io.Discard, os.Stdin)
	if err := errors.Join(err, cluster.Close()); err != nil {
		log.Fatal(err)
	}
}
