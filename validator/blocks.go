package main

// Ethereum requires a block's time, in whole seconds, to exceed its parent's. That would allow only one block per second,
// and a round of training needs several. Here the two times may be equal. This file builds and stores such blocks with
// go-ethereum's public interfaces, and leaves all of its other rules in force.

import (
	"context"
	"errors"
	"slices"

	"github.com/ethereum/go-ethereum/common"
	"github.com/ethereum/go-ethereum/consensus"
	"github.com/ethereum/go-ethereum/core"
	"github.com/ethereum/go-ethereum/core/types"
	"github.com/ethereum/go-ethereum/miner"
	"github.com/ethereum/go-ethereum/rlp"
)

// timedEngine sets the time of a new block in Prepare, as go-ethereum lets an engine do.
type timedEngine struct {
	consensus.Engine
	time uint64
}

func (e timedEngine) Prepare(chain consensus.ChainHeaderReader, header *types.Header) error {
	header.Time = e.time
	return e.Engine.Prepare(chain, header)
}

func (a *app) buildBlock(blockTime uint64, txs []*types.Transaction) (*types.Block, error) {
	parent := a.tip.Load().header
	builder := miner.New(a.eth, miner.Config{GasCeil: gasLimit}, timedEngine{a.eth.Engine(), blockTime})
	args := &miner.BuildPayloadArgs{Parent: parent.Hash(), Timestamp: parent.Time + 1, BeaconRoot: &common.Hash{}}
	// Only this method takes a list of transactions. The default extra data would name this machine's platform.
	block, _, err := builder.BuildTestingPayload(args, txs, len(txs) == 0, []byte("swarmp2p"))
	return block, err
}

// storeBlock validates and stores the tip's child without making it visible. checkRules must have checked its time.
func (a *app) storeBlock(ctx context.Context, block *types.Block) error {
	chain, parent := a.eth.BlockChain(), a.tip.Load().header
	if chain.HasBlockAndState(block.Hash(), block.NumberU64()) {
		if !isSameBlock(block, chain.GetBlockByHash(block.Hash())) {
			return errors.New("its body does not match its header")
		}
		return nil
	}
	header := block.Header()
	header.Time = max(header.Time, parent.Time+1)
	if err := a.eth.Engine().VerifyHeader(chain, header); err != nil {
		return err
	}
	if err := chain.Validator().ValidateBody(block); err != nil {
		return err
	}
	_, err := chain.ProcessBlock(ctx, parent.Root, block, core.ExecuteConfig{WriteState: true})
	return err
}

// isSameBlock also compares the bodies, which a block's hash does not cover.
func isSameBlock(x, y *types.Block) bool {
	return slices.Equal(must(rlp.EncodeToBytes(x)), must(rlp.EncodeToBytes(y)))
}
