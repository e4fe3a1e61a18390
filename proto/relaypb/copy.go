package relaypb

import "net"

// MaxChunkBytes is the maximum payload size of a Chunk.
const MaxChunkBytes = 16 << 10

// Stream is either end of a Connect stream.
type Stream interface {
	Send(*Chunk) error
	Recv() (*Chunk, error)
}

// CopyToStream sends what it reads from conn, until either fails.
func CopyToStream(stream Stream, conn net.Conn) {
	buf := make([]byte, MaxChunkBytes)
	for {
		n, err := conn.Read(buf)
		if n > 0 {
			if sendErr := stream.Send(&Chunk{Data: buf[:n]}); sendErr != nil {
				return
			}
		}
		if err != nil {
			return
		}
	}
}

// CopyToConn writes what it receives to conn, until either fails or a chunk is too large. Then it closes conn.
func CopyToConn(conn net.Conn, stream Stream) {
	defer conn.Close()
	for {
		chunk, err := stream.Recv()
		if err != nil || len(chunk.Data) > MaxChunkBytes {
			return
		}
		if _, err := conn.Write(chunk.Data); err != nil {
			return
		}
	}
}
