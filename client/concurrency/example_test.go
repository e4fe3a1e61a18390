package concurrency_test

import (
	"context"
	"fmt"
	"log"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// Do something on one host at a time.
func ExampleSession_Mutex() {
	c, err := client.New(config())
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	session, err := concurrency.NewSession(c)
	if err != nil {
		log.Fatal(err)
	}
	defer session.Close(context.Background())

	held, err := session.Mutex("backup").Lock(context.Background())
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("locked:", held.Name())
	if err := held.Unlock(context.Background()); err != nil {
		log.Fatal(err)
	}
	// Output: locked: backup
}

// Run a function on one of many machines. When that fails, another one takes over.
func ExampleElection_Lead() {
	c, err := client.New(config())
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	session, err := concurrency.NewSession(c)
	if err != nil {
		log.Fatal(err)
	}
	defer session.Close(context.Background())
	err = session.Election("scheduler").Lead(context.Background(), []byte("10.0.0.1:80"), func(ctx context.Context, token uint64) error {
		fmt.Println("leading") // until ctx ends, or the work is done
		return nil
	})
	if err != nil {
		log.Fatal(err)
	}
	// Output: leading
}

// Hand out work: a message is hidden while a function works on it. If the function fails, or its
// process dies, the message is delivered again.
func ExampleNewQueue() {
	c, err := client.New(config())
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	queue := concurrency.NewQueue(c, "mails")
	if err := queue.Push(context.Background(), []byte("welcome")); err != nil {
		log.Fatal(err)
	}

	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	err = queue.Work(ctx, func(ctx context.Context, m concurrency.Message) error {
		defer stop() // a real worker runs until its process is told to exit
		_, err := fmt.Printf("send %s\n", m.Value)
		return err
	})
	if err != nil {
		log.Fatal(err)
	}
	// Output: send welcome
}
