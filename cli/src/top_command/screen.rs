//! The terminal of `zabfs top`.

use super::view::Line;
use crossterm::style::{Attribute, Print, SetAttribute};
use crossterm::terminal::{self, Clear, ClearType, EnterAlternateScreen, LeaveAlternateScreen};
use crossterm::{cursor, execute, queue};
use std::io::{self, Read as _, Write as _};
use tokio::sync::mpsc;
use unicode_width::UnicodeWidthChar as _;

/// Keys that wait to be handled; the terminal keeps further ones.
const KEYS_MAX: usize = 16;
/// Of a terminal that reports none.
const DEFAULT_SIZE: (u16, u16) = (80, 24);

/// Restores the terminal when it is dropped.
pub(super) struct Screen {
    /// What was drawn last.
    frame: Vec<u8>,
}

impl Screen {
    /// Switches to the alternate screen in raw mode. The receiver gets the bytes that are typed.
    pub(super) fn enter() -> io::Result<(Self, mpsc::Receiver<u8>)> {
        terminal::enable_raw_mode()?;
        let screen = Self { frame: Vec::new() };
        execute!(io::stdout(), EnterAlternateScreen, cursor::Hide)?;
        let (sender, keys) = mpsc::channel(KEYS_MAX);
        std::thread::Builder::new().name("keys".to_owned()).spawn(move || {
            io::stdin().lock().bytes().map_while(Result::ok).try_for_each(|key| sender.blocking_send(key))
        })?;
        Ok((screen, keys))
    }

    /// Shows the lines that `render` gives for the screen's height, unless they are there already.
    pub(super) fn draw(&mut self, render: impl FnOnce(usize) -> Vec<Line>) -> io::Result<()> {
        let (width, height) =
            terminal::size().ok().filter(|size| size.0 > 0 && size.1 > 0).unwrap_or(DEFAULT_SIZE);
        let (lines, mut frame) = (render(height.into()), Vec::new());
        for row in 0..height {
            queue!(frame, cursor::MoveTo(0, row), Clear(ClearType::CurrentLine))?;
            if let Some(line) = lines.get(usize::from(row)) {
                let style = if line.is_header { Attribute::Reverse } else { Attribute::Reset };
                let text = fit(&line.text, width.into());
                queue!(frame, SetAttribute(style), Print(text), SetAttribute(Attribute::Reset))?;
            }
        }
        if frame != self.frame {
            let mut output = io::stdout().lock();
            output.write_all(&frame).and_then(|()| output.flush())?;
            self.frame = frame;
        }
        Ok(())
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // The terminal may be gone.
        let _ = execute!(io::stdout(), cursor::Show, LeaveAlternateScreen);
        let _ = terminal::disable_raw_mode();
    }
}

/// Cuts or pads `text` to `width` columns.
fn fit(text: &str, width: usize) -> String {
    let (mut fitted, mut left) = (String::new(), width);
    for character in text.chars() {
        let Some(rest) = left.checked_sub(character.width().unwrap_or(0)) else { break };
        fitted.push(character);
        left = rest;
    }
    fitted + &" ".repeat(left)
}

#[cfg(test)]
mod tests {
    #[test]
    fn wide_characters_take_two_columns() {
        assert_eq!([super::fit("a日本", 4), super::fit("ab", 3)], ["a日 ", "ab "]);
    }
}
