package main

import (
	"context"
	"encoding/json"
	"net/http"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// goQueue uses a queue of kvd through the Go client.
type goQueue struct {
	client *client.Client
	queue  *concurrency.Queue
}

func (k *kvd) connectQueue(_ context.Context, queue string, _ int) (queueClient, error) {
	return k.newGoQueue(queue)
}

func (k *kvd) newGoQueue(queue string) (goQueue, error) {
	c, err := client.New(client.Config{Endpoints: k.endpoints})
	if err != nil {
		return goQueue{}, err
	}
	return goQueue{c, concurrency.NewQueue(c, queue)}, nil
}

func (q goQueue) push(ctx context.Context, value []byte) error { return q.queue.Push(ctx, value) }

func (q goQueue) pop(ctx context.Context) (func(context.Context) error, error) {
	m, err := q.queue.Pop(ctx)
	return func(ctx context.Context) error { return q.queue.Ack(ctx, m.ID) }, err
}

func (q goQueue) close() error {
	return q.client.Close()
}

// httpQueue uses a queue of kvd through the HTTP API of one node.
type httpQueue struct{ httpCaller }

func (k *kvd) connectHTTPQueue(_ context.Context, queue string, number int) (queueClient, error) {
	return httpQueue{newHTTPCaller(k.httpAddrs[number%len(k.httpAddrs)], "queues/"+queue)}, nil
}

func (q httpQueue) push(ctx context.Context, value []byte) error {
	_, err := q.send(ctx, http.MethodPost, "", value)
	return err
}

func (q httpQueue) pop(ctx context.Context) (ack func(context.Context) error, err error) {
	var body []byte
	for len(body) == 0 {
		body, err = q.send(ctx, http.MethodPost, "/pop?wait=30s", nil)
		if err != nil {
			return nil, err
		}
	}

	var message struct {
		ID string `json:"id"`
	}
	ack = func(ctx context.Context) error {
		_, err := q.send(ctx, http.MethodDelete, "/"+message.ID, nil)
		return err
	}
	return ack, json.Unmarshal(body, &message)
}
