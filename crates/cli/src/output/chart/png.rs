//! Renders a chart as PNG, for emails, slides and chats. The font is embedded in the binary, so the output
//! looks the same everywhere.

use streamkeeper_diagnostics::{Limit, warn};
use tiny_skia::{Color, FillRule, LineJoin, Paint, Path, PathBuilder, Pixmap, Rect, Stroke, Transform};
use ttf_parser::{Face, OutlineBuilder};

use super::drawing::{Anchor, COLOURS, ChartElement, Drawing, WIDTH};

/// Pixels per layout unit, for high-density screens.
const SCALE: f64 = 2.0;
/// The font size at which characters have the width that the layout assumes.
const TEXT_SIZE: f32 = 12.0;
const TITLE_SIZE: f32 = 17.0;

/// Renders a chart as the bytes of a PNG file.
///
/// # Errors
/// When the image cannot be allocated.
pub(crate) fn draw(drawing: &Drawing) -> Result<Vec<u8>, String> {
    let font = Face::parse(dejavu::sans_condensed::regular(), 0)
        .map_err(|e| format!("cannot load the chart font: {e}"))?;
    let mut pixmap = Pixmap::new((WIDTH * SCALE) as u32, (drawing.height * SCALE) as u32)
        .ok_or("the image would be too large: chart fewer rows, or write .svg")?;
    pixmap.fill(Color::WHITE);
    let mut canvas = Canvas { pixmap, font, missing_glyph: None };
    drawing.elements.iter().for_each(|element| canvas.paint(element));
    if let Some(missing) = canvas.missing_glyph {
        warn!(
            Limit(Limit::MissingGlyph),
            "the PNG font has no glyph for '{missing}', which is drawn as a box: use .svg or .html \
             instead"
        );
    }
    canvas.pixmap.encode_png().map_err(|e| format!("cannot encode the PNG image: {e}"))
}

struct Canvas {
    pixmap: Pixmap,
    font: Face<'static>,
    /// A character for which the font has no glyph, if any was drawn.
    missing_glyph: Option<char>,
}

/// Creates an opaque paint from a `#rrggbb` color.
fn paint(colour: &str) -> Paint<'static> {
    let channel = |index: usize| u8::from_str_radix(&colour[index..index + 2], 16).unwrap_or(0);
    let mut paint = Paint::default();
    paint.set_color_rgba8(channel(1), channel(3), channel(5), 255);
    paint
}

impl Canvas {
    fn paint(&mut self, element: &ChartElement) {
        match element {
            ChartElement::Title(text) => self.text((16.0, 28.0), Anchor::Start, text, TITLE_SIZE),
            ChartElement::Text { x, y, anchor, text } => self.text((*x, *y), *anchor, text, TEXT_SIZE),
            ChartElement::Grid { from, to, y } => self.line(&[(*from, *y), (*to, *y)], "#dddddd", 1.0),
            ChartElement::Marker { x, top, bottom } => {
                self.line(&[(*x, *top), (*x, *bottom)], "#888888", 1.0)
            }
            ChartElement::Band { from, to, top, bottom } => {
                self.rect([*from, *top, to - from, bottom - top], "#efcac9");
            }
            ChartElement::Rect { x, y, width, height, colour } => {
                self.rect([*x, *y, *width, *height], COLOURS[*colour]);
            }
            ChartElement::Line { points, colour } => self.line(points, COLOURS[*colour], 2.0),
            ChartElement::Dot { x, y, colour } => {
                if let Some(circle) = PathBuilder::from_circle(*x as f32, *y as f32, 4.0) {
                    self.fill(&circle, COLOURS[*colour]);
                }
            }
        }
    }

    fn rect(&mut self, [x, y, width, height]: [f64; 4], colour: &str) {
        if let Some(rect) = Rect::from_xywh(x as f32, y as f32, width as f32, height as f32) {
            self.fill(&PathBuilder::from_rect(rect), colour);
        }
    }

    fn fill(&mut self, path: &Path, colour: &str) {
        let scale = Transform::from_scale(SCALE as f32, SCALE as f32);
        self.pixmap.fill_path(path, &paint(colour), FillRule::Winding, scale, None);
    }

    fn line(&mut self, points: &[(f64, f64)], colour: &str, width: f32) {
        let mut path = PathBuilder::new();
        for (index, (x, y)) in points.iter().enumerate() {
            if index == 0 { path.move_to(*x as f32, *y as f32) } else { path.line_to(*x as f32, *y as f32) }
        }
        let stroke = Stroke { width, line_join: LineJoin::Round, ..Stroke::default() };
        let scale = Transform::from_scale(SCALE as f32, SCALE as f32);
        if let Some(path) = path.finish() {
            self.pixmap.stroke_path(&path, &paint(colour), &stroke, scale, None);
        }
    }

    fn text(&mut self, (x, y): (f64, f64), anchor: Anchor, text: &str, size: f32) {
        let scale = size / f32::from(self.font.units_per_em());
        let mut outline = GlyphOutline { path: PathBuilder::new(), x: 0.0, y: y as f32, scale };
        let glyphs: Vec<_> = text
            .chars()
            .filter(|letter| !letter.is_control())
            .map(|letter| {
                let glyph = self.font.glyph_index(letter);
                self.missing_glyph = self.missing_glyph.or(glyph.is_none().then_some(letter));
                let glyph = glyph.unwrap_or_default();
                (glyph, f32::from(self.font.glyph_hor_advance(glyph).unwrap_or(0)) * scale)
            })
            .collect();

        let width: f32 = glyphs.iter().map(|(_, width)| width).sum();
        outline.x = x as f32
            - match anchor {
                Anchor::Start => 0.0,
                Anchor::Middle => width / 2.0,
                Anchor::End => width,
            };
        for (glyph, width) in glyphs {
            self.font.outline_glyph(glyph, &mut outline);
            outline.x += width;
        }
        if let Some(path) = outline.path.finish() {
            self.fill(&path, "#333333");
        }
    }
}

/// Adds a glyph's outline to a path, at the glyph's position. A font's y axis points up.
struct GlyphOutline {
    path: PathBuilder,
    x: f32,
    y: f32,
    scale: f32,
}

impl GlyphOutline {
    fn to_canvas(&self, x: f32, y: f32) -> (f32, f32) {
        (self.x + x * self.scale, self.y - y * self.scale)
    }
}

impl OutlineBuilder for GlyphOutline {
    fn move_to(&mut self, x: f32, y: f32) {
        let (x, y) = self.to_canvas(x, y);
        self.path.move_to(x, y);
    }

    fn line_to(&mut self, x: f32, y: f32) {
        let (x, y) = self.to_canvas(x, y);
        self.path.line_to(x, y);
    }

    fn quad_to(&mut self, x1: f32, y1: f32, x: f32, y: f32) {
        let (x1, y1) = self.to_canvas(x1, y1);
        let (x, y) = self.to_canvas(x, y);
        self.path.quad_to(x1, y1, x, y);
    }

    fn curve_to(&mut self, x1: f32, y1: f32, x2: f32, y2: f32, x: f32, y: f32) {
        let (x1, y1) = self.to_canvas(x1, y1);
        let (x2, y2) = self.to_canvas(x2, y2);
        let (x, y) = self.to_canvas(x, y);
        self.path.cubic_to(x1, y1, x2, y2, x, y);
    }

    fn close(&mut self) {
        self.path.close();
    }
}
