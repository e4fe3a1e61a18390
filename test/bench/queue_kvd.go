package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// goQueue uses a queue of kvd through the Go client.
type goQueue struct {
	session *concurrency.Session
	queue   *concurrency.Queue
}

func (k *kvd) connectQueue(_ context.Context, queue string, _ int) (queueClient, error) {
	c, err := client.New(client.Config{Endpoints: k.endpoints})
	if err != nil {
		return nil, err
	}
	session, err := concurrency.NewSession(c)
	if err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return goQueue{session, session.Queue(queue)}, nil
}

func (q goQueue) push(ctx context.Context, value []byte) error { return q.queue.Push(ctx, value) }

func (q goQueue) pop(ctx context.Context) (func(context.Context) error, error) {
	m, err := q.queue.Pop(ctx)
	return func(ctx context.Context) error { return q.queue.Ack(ctx, m.ID) }, err
}

func (q goQueue) close() error {
	return errors.Join(q.session.Close(context.Background()), q.session.Client().Close())
}

// httpQueue uses a queue of kvd through the HTTP API of one node.
type httpQueue struct {
	client  *http.Client
	baseURL string
	url     string
	keys    chan string // holds the idempotency key that the last response has offered
}

func (k *kvd) connectHTTPQueue(_ context.Context, queue string, number int) (queueClient, error) {
	addr := k.httpAddrs[number%len(k.httpAddrs)]
	return httpQueue{
		client:  &http.Client{Transport: new(http.Transport)},
		baseURL: "http://" + addr + "/v1/",
		url:     "http://" + addr + "/v1/queues/" + queue,
		keys:    make(chan string, 1),
	}, nil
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

func (q httpQueue) send(ctx context.Context, method, path string, body []byte) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, method, q.url+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Idempotency-Key", q.takeKey(ctx))
	res, err := q.client.Do(req)
	if err != nil {
		return nil, err
	}
	defer res.Body.Close()

	body, err = io.ReadAll(res.Body)
	if err == nil && res.StatusCode >= http.StatusMultipleChoices {
		err = fmt.Errorf("%s %s: %s: %s", method, path, res.Status, body)
	}
	next := res.Header.Get("Next-Idempotency-Key")
	if next == "" {
		next = rand.Text() // an earlier release issues no keys
	}
	select {
	case q.keys <- next:
	default:
	}
	return body, err
}

// takeKey returns an idempotency key as the Python and TypeScript clients do.
func (q httpQueue) takeKey(ctx context.Context) string {
	select {
	case key := <-q.keys:
		return key
	default:
	}

	issued := struct {
		Key string `json:"key"`
	}{rand.Text()}
	req, _ := http.NewRequestWithContext(ctx, http.MethodPost, q.baseURL+"idempotency-keys", http.NoBody) // send has checked the URL
	if res, err := q.client.Do(req); err == nil {
		defer res.Body.Close()
		_ = json.NewDecoder(res.Body).Decode(&issued) // an error response leaves the random key
	}
	return issued.Key
}

func (q httpQueue) close() error {
	q.client.CloseIdleConnections()
	return nil
}
