// Command overlay writes the edited runtime of package replay to a directory, and prints the argument of go's -overlay flag.
// If the toolchain cannot replay, it says why on standard error, and the overlay is empty.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/kvd-io/kvd/test/harness/replay"
)

func main() {
	log.SetFlags(0)
	if len(os.Args) != 2 {
		log.Fatal("usage: overlay DIRECTORY")
	}

	overlay, err := replay.NewOverlay(context.Background(), os.Args[1])
	if err != nil {
		log.Print(err)
	}
	path, err := overlay.Write()
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(path)
}
