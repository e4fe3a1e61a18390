package dns

import (
	"bytes"
	"net"
	"net/netip"

	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"
)

// packetPort receives UDP queries, and sends each response from the address that the query was sent to. On a wildcard
// socket the kernel would otherwise choose the source by route, and clients drop responses from an unexpected address.
type packetPort struct {
	conn    *net.UDPConn
	message []byte // buffers for read
	control []byte
}

// querySender is the sender of a query.
type querySender struct {
	addr netip.AddrPort
	// replySource is the control message that sets the response's source address. If it is empty, the kernel chooses one.
	replySource []byte
}

func openPacketPort(conn *net.UDPConn) *packetPort {
	// One socket can serve both IPv6 and IPv4. Errors are expected for a family that it does not serve, and on systems without
	// these options.
	_ = ipv6.NewPacketConn(conn).SetControlMessage(ipv6.FlagDst, true /* on */)
	_ = ipv4.NewPacketConn(conn).SetControlMessage(ipv4.FlagDst, true /* on */)

	controlBytes := len(ipv6.NewControlMessage(ipv6.FlagDst)) + len(ipv4.NewControlMessage(ipv4.FlagDst))
	return &packetPort{
		conn:    conn,
		message: make([]byte, maxQueryBytes),
		control: make([]byte, controlBytes),
	}
}

// read returns the next query. It is not safe for concurrent use.
func (p *packetPort) read() (message []byte, from querySender, err error) {
	n, controlBytes, _, addr, err := p.conn.ReadMsgUDPAddrPort(p.message, p.control)
	if err != nil {
		return nil, querySender{}, err
	}
	from = querySender{addr: addr, replySource: replySourceControl(p.control[:controlBytes])}
	return bytes.Clone(p.message[:n]), from, nil
}

// reply sends a response. If it is lost, the client retries.
func (p *packetPort) reply(message []byte, to querySender) {
	_, _, _ = p.conn.WriteMsgUDPAddrPort(message, to.replySource, to.addr)
}

// replySourceControl returns the control message that makes a response leave from the address at which the query arrived.
func replySourceControl(queryControl []byte) []byte {
	var v4 ipv4.ControlMessage
	if err := v4.Parse(queryControl); err == nil && v4.Dst != nil {
		return (&ipv4.ControlMessage{Src: v4.Dst}).Marshal()
	}
	var v6 ipv6.ControlMessage
	if err := v6.Parse(queryControl); err == nil && v6.Dst != nil {
		return (&ipv6.ControlMessage{Src: v6.Dst}).Marshal()
	}
	return nil
}
